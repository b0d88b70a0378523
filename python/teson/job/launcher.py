"""What starts and ends the agents of an allocation."""

from __future__ import annotations

import abc

from .folder import Folder


class Launcher(abc.ABC):
    """Keeps all that it knows in the folder, so that any later process can take over."""

    is_local = False  # whether the agents run on this machine
    scheduler = ""  # its Launcher in teson/hosts/launchers, if that can drain the hosts

    def __init__(self, folder: Folder) -> None:
        self.folder = folder
        self.spec = folder.spec

    @abc.abstractmethod
    def start(self, client_script: str | None) -> None:
        """Starts an agent on each host, spares included, and does not wait for them."""

    @abc.abstractmethod
    def count_hosts(self) -> int:
        """Returns how many hosts may still join, which is 0 once the allocation has ended.

        It raises RuntimeError if the scheduler does not answer.
        """

    @abc.abstractmethod
    def end(self) -> None:
        """Ends the agents that are left, and so their procs."""

    @abc.abstractmethod
    def describe(self) -> str:
        """Returns a name for messages, such as "SLURM job 12"."""

    def other_hosts(self) -> list[str]:
        """Returns the names of hosts that must reach this one, if they are known."""
        return []
