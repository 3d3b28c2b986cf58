"""Read the chat templates of earlier runs, which their manifests pin."""

from __future__ import annotations

_SKIPS_EMPTY_REASONING = (
    "{%- if add_generation_prompt %}{%- set enable_thinking = enable_thinking | default(false) %}{%- endif %}\n"
)


def split_setting(template: str) -> tuple[str, bool]:
    """Return a template without the first line that stood for `skips_empty_reasoning`, and whether it had that."""
    return template.removeprefix(_SKIPS_EMPTY_REASONING), template.startswith(_SKIPS_EMPTY_REASONING)
