"""Talk to a chat model from `geo-diloco export --merge`. An empty line ends the conversation.

python examples/talk.py my-model
"""

import argparse

from transformers import pipeline

parser = argparse.ArgumentParser(description="Talk to an exported chat model.")
parser.add_argument("folder", help="the folder that `geo-diloco export --merge` wrote")
chat = pipeline("text-generation", parser.parse_args().folder)

while question := input("you: "):
    turns = chat([{"role": "user", "content": question}], max_new_tokens=60, do_sample=False)[0]["generated_text"]
    print("model:", turns[-1]["content"])
