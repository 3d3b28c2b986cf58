"""A volunteer's name stays text in the model's card and in a spreadsheet."""

import csv

from markdown_it import MarkdownIt

from geo_diloco.models.card import CONTRIBUTORS_FILE, CONTRIBUTORS_LISTED, add_contributors

NAMES = ["[a](https://x.example) <img src=x>", "**b** | `c` _d_", "=1+1", 'e;-2, "f"', "Zoë 名"]


def test_the_card_has_the_leaders_as_text_and_the_file_has_everybody(tmp_path):
    names = [*NAMES, *[""] * CONTRIBUTORS_LISTED]
    add_contributors(tmp_path, [(f"{n:012x}", name, 100 - n, 1) for n, name in enumerate(names)], unit="tokens")
    card = (tmp_path / "README.md").read_text("utf-8")
    cells = [each.children for each in MarkdownIt().enable("table").parse(card) if each.type == "inline"][5::3]
    assert len(cells) == CONTRIBUTORS_LISTED and "2,200 tokens from 25 people" in card
    assert [[(each.type, each.content) for each in cell] for cell in cells[:5]] == [[("text", name)] for name in NAMES]
    with (tmp_path / CONTRIBUTORS_FILE).open(encoding="utf-8", newline="") as file:
        written = [row["name"] for row in csv.DictReader(file)]
    assert written == [*NAMES[:2], "'=1+1", 'e;\'-2, "f"', *names[4:]]
