"""Turn a row of token ids into a document."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.sources.files import TokenRows
from geo_diloco.data.sources.streams import FormatError

ID_NAMES = ("input_ids", "token_ids", "tokens")
MASK_NAME = "attention_mask"


def document_of(how: TokenRows, ids: Any, mask: Any) -> NDArray[np.uint32]:
    """Drop the masked positions and the padding, and add the end token. Raises FormatError."""
    tokens = np.asarray(ids, np.uint32)
    if mask is not None:
        is_valid = isinstance(mask, list) and len(mask) == len(tokens) and set(map(type, mask)) <= {int, bool, float}
        if not is_valid:
            raise FormatError(
                f"has no number in {how.mask!r} for each of its {len(tokens):,} ids; correct or remove it"
            )
        tokens = tokens[np.asarray(mask, bool)]
    if how.padding is not None:
        places = np.flatnonzero(tokens != how.padding)
        tokens = tokens[places[0] : places[-1] + 1] if len(places) else tokens[:0]
    lacks_end = how.end is not None and len(tokens) and tokens[-1] != how.end
    return np.append(tokens, np.uint32(how.end or 0)) if lacks_end else tokens
