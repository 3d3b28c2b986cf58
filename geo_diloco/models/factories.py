"""Call the function that a manifest names as its model, if its author marked it as safe for that."""

from __future__ import annotations

import ast
import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from torch import nn

from geo_diloco.common.observability import one_line
from geo_diloco.errors import ModelError
from geo_diloco.migrations.factories import current_factory

_MARK = "__geo_diloco_model_factory__"


def model_factory[Factory: Callable[..., nn.Module]](function: Factory) -> Factory:
    """Mark a function as a model factory, which a manifest may name as `module:function`.

    Peers call only marked functions, because a manifest may come from a stranger. For the same reason, the function
    must distrust its arguments, the manifest's `factory_arguments`: do not use them as paths or commands, and limit
    sizes. Its module must be importable on every peer, or be a file in the current folder.

    Args:
        function: A function that takes keyword arguments and returns a `torch.nn.Module`.

    Returns:
        The same function.

    Example:
        ```python
        @geo_diloco.model_factory
        def classifier(width: int = 64) -> nn.Module:
            return nn.Sequential(nn.Linear(784, width), nn.ReLU(), nn.Linear(width, 10))
        ```
    """
    setattr(function, _MARK, True)
    return function


def from_factory(name: str, arguments: Mapping[str, Any]) -> nn.Module:
    """Import and call the factory `module:function`. Raises ModelError if it is missing, unmarked or fails."""
    module_name, colon, function_name = current_factory(name).partition(":")
    if not colon or not module_name or not function_name:
        raise ModelError(f"model.factory = {name!r}: must read 'module:function'")
    try:
        module = _import(module_name, function_name)
    except (Exception, SystemExit) as error:  # importing runs arbitrary code, which may even call sys.exit
        raise ModelError(
            f"model.factory = {name!r}: {one_line(error)}; this model's code is not sent with the run, so get it from "
            "the run's owner. The module must be importable on every peer, or be a file in the current folder whose "
            "function has @geo_diloco.model_factory"
        ) from error
    function = getattr(module, function_name, None)
    if function is None:
        raise ModelError(f"model.factory = {name!r}: {module_name} has no {function_name}")
    if getattr(function, _MARK, False) is not True:
        raise ModelError(f"model.factory = {name!r}: not marked with @geo_diloco.model_factory, so it is not called")
    try:
        model = function(**arguments)
    except Exception as error:
        raise ModelError(f"model.factory = {name!r} failed: {one_line(error)}") from error
    if not isinstance(model, nn.Module):
        raise ModelError(f"model.factory = {name!r} returned {type(model).__name__}, not a torch.nn.Module")
    return model


def _import(module: str, function: str) -> ModuleType:
    """Also look in the current folder, but never run a file there that does not declare this factory."""
    package = module.partition(".")[0]
    if package not in sys.modules and importlib.util.find_spec(package) is None and _declares(module, function):
        sys.path.append(os.getcwd())
        importlib.invalidate_caches()
    return importlib.import_module(module)


def _declares(module: str, function: str) -> bool:
    if not all(map(str.isidentifier, parts := module.split("."))):
        return False
    for path in (Path(*parts).with_suffix(".py"), Path(*parts, "__init__.py")):
        for node in ast.parse(path.read_bytes(), path).body if path.is_file() else ():
            if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name == function:
                return any(ast.unparse(each).endswith("model_factory") for each in node.decorator_list)
    return False
