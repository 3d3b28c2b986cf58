"""Compare a script with its run when it attaches, and tell the run what the manifest leaves open."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from geo_diloco.common.description import DESCRIPTION_BYTES_MAX, Description, description_bytes
from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.script_inputs import describe_embedding, describe_inputs
from geo_diloco.models.script_model import refound_remedy, transformers_model
from geo_diloco.models.script_settings import describe_model, describe_problem
from geo_diloco.node.api.session import PeerSession


class ScriptDescriber:
    """What one peer's script says about itself. Only the rank that runs the node speaks."""

    def __init__(self, session: PeerSession) -> None:
        self._session = session
        self.processing: Any = None
        """The trainer's tokenizer or processor, if it has one."""

    def describe(self, model: nn.Module, spec: ModelSpec, assets: Path) -> Description:
        """Return the description of a script's pretrained model. Raises ModelError."""
        core = transformers_model(model)
        if spec.architecture is None or core is None:
            return {}
        parts = describe_model(core, spec, assets) | describe_embedding(model)
        if self.processing is not None:
            parts |= describe_inputs(self.processing, spec, assets, self._warn)
        if (size := len(description_bytes(parts))) > DESCRIPTION_BYTES_MAX // 2:
            raise ModelError(
                f"the script's changes to its config and tokenizer have {size:,} bytes, and a run takes "
                f"{DESCRIPTION_BYTES_MAX // 2:,}",
                remedy=refound_remedy(spec),
            )
        return parts

    def peer_id(self) -> str:
        """Return this peer's id, once it has a learner. It is empty on the other ranks."""
        node = self._session.node
        return "" if node is None else node.ctx.identity.peer_id

    def state(self, parts: Description) -> None:
        """Tell the run. Raises ModelError if it has other values."""
        node = self._session.node
        if parts and node is not None:
            self._session.thread.wait(node.description.state(parts), check=self._session.check)

    def state_problem_when_known(self, model: nn.Module, optimizer: Optimizer) -> None:
        """State a classifier's problem type between the first forward pass and the first update."""
        core = transformers_model(model)
        if not type(core).__name__.endswith("Classification") or describe_problem(core):
            return
        is_stated = False

        def before_step(*_: object) -> None:
            nonlocal is_stated
            if not is_stated and not self._session.is_closed:
                is_stated = True
                self.state(describe_problem(core))

        optimizer.register_step_pre_hook(before_step)

    def _warn(self, text: str) -> None:
        self._session.log.note("tokenizer", text, level="warning")
