"""Turns the description of a cluster's nodes into flags of `folkmoot cluster`, which checks them."""

import os
from collections.abc import Iterator, Mapping

from ..process import Setting
from .process import ClusterError

EXAMPLE = '{"server": {}, "laptop": {"vote": False}}'


def flags_of(nodes: int | Mapping[str, Mapping[str, Setting]], common: Mapping[str, Setting]) -> list[str]:
    if not isinstance(common, Mapping):
        raise TypeError(f"pass `settings` such as {{'region': 'eu'}}, and not {common!r}")
    if isinstance(nodes, int):
        return [f"--nodes={nodes}", *_settings("", common)]
    if not isinstance(nodes, Mapping) or not all(isinstance(it, Mapping) for it in nodes.values()):
        raise TypeError(f"pass a number of nodes, or the name of each with its settings, such as {EXAMPLE}")
    if not nodes:
        raise ClusterError(f"the cluster has no node: name at least one, as in {EXAMPLE}")
    for name in nodes:
        # A comma would make two names of one, and the log of a node `cluster` would replace that of the command.
        if not isinstance(name, str) or "," in name or name.lower() == "cluster":
            raise ClusterError(f"{name!r} cannot name a node: choose a name such as 'laptop-1'")
    own = [flag for name, settings in nodes.items() for flag in _settings(f"{name}:", {**common, **settings})]
    return [f"--names={','.join(nodes)}", *own]


def _settings(prefix: str, settings: Mapping[str, Setting]) -> Iterator[str]:
    for key, value in settings.items():
        if key == "name":
            raise ClusterError(f"`name` is no setting here: give the names as the keys of `nodes`, as in {EXAMPLE}")
        for item in value if isinstance(value, list | tuple) else [value]:
            if item is not None:
                yield f"--set={prefix}{key}={_text(item)}"


def _text(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return str(os.fspath(value) if isinstance(value, os.PathLike) else value)
