"""The Trainer script of a journey's script run. Its arguments are its epochs, its rate, and those of `join`."""

import os
import sys
from pathlib import Path

import transformers

import geo_diloco
from tests.journeys import command, models, task

BATCH = 8
MAX_NEW_TOKENS = 77
"""The script sets this, so it reaches the export only through the run's description."""


def rows(tokenizer, pairs):
    batch = models.batch_of([models.encode(tokenizer, *pair, is_chat=True) for pair in pairs])
    return [dict(zip(batch, row, strict=True)) for row in zip(*batch.values(), strict=True)]


def main(epochs, rate, invite, folder, *flags):
    command.limit_training(Path(os.environ[command.STEPS_VARIABLE]))
    settings = {name.lstrip("-").replace("-", "_"): value for name, value in zip(flags[::2], flags[1::2], strict=True)}
    with geo_diloco.join(invite, run_dir=folder, device="cpu", **settings) as peer:
        model = peer.build_model()
        model.generation_config.max_new_tokens = MAX_NEW_TOKENS
        tokenizer = transformers.AutoTokenizer.from_pretrained(model.name_or_path)
        options = {"num_train_epochs": float(epochs), "learning_rate": float(rate), "eval_strategy": "epoch"}
        options |= {"per_device_train_batch_size": BATCH, "use_cpu": True, "save_strategy": "no", "disable_tqdm": True}
        seen, unseen = (rows(tokenizer, pairs) for pairs in task.examples())
        arguments = transformers.TrainingArguments(f"{folder}-trainer", label_names=["labels"], **options)
        trainer = transformers.Trainer(model, arguments, None, seen, unseen)
        peer.attach_trainer(trainer)
        attached = trainer.callback_handler.callbacks[-1]

        class Allowance(transformers.TrainerCallback):
            def on_step_begin(self, *_, **__):
                attached.learner.wait_if_paused()

        trainer.add_callback(Allowance())
        trainer.train()
    trainer.evaluate()


if __name__ == "__main__":
    main(*sys.argv[1:])
