"""A local cluster with faults, for tests. pytest gets it as the fixture `cluster`: see docs/data/python.md."""

from .cluster import Cluster, ClusterNode
from .process import ClusterError

__all__ = ["Cluster", "ClusterError", "ClusterNode"]
