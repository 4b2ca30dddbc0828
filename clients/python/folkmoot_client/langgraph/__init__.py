"""A store for LangGraph. The manual is docs/fleet/langgraph.md in the repository."""

from importlib.util import find_spec

if find_spec("langgraph") is None:
    raise ImportError("the store needs LangGraph: install folkmoot-client with the extra [langgraph]")

from .store import FolkmootStore

__all__ = ["FolkmootStore"]
