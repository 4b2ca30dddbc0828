"""A store and a checkpointer for LangGraph. The manual is docs/fleet/langgraph.md in the repository."""

from importlib.util import find_spec

if find_spec("langgraph") is None:
    raise ImportError("this module needs LangGraph: install folkmoot with the extra [langgraph]")

from .saver import FolkmootSaver
from .store import FolkmootStore

__all__ = ["FolkmootSaver", "FolkmootStore"]
