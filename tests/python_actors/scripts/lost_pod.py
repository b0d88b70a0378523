"""Kills the agent of a pod other than its own, and starts a proc at that host's index again."""

import contextlib
import os
import signal
import time

from teson import actor


class Pod(actor.Actor):
    @actor.endpoint
    def name(self):
        return os.environ["TESON_POD"]

    @actor.endpoint
    def kill_agent(self):
        # The first process of a container gets only the signals that it handles.
        os.kill(os.getppid(), signal.SIGINT)
        time.sleep(3600)


actor.unhandled_fault_hook = lambda failure: None
hosts = actor.cluster_hosts()
pods = hosts.spawn_procs().spawn("pods", Pod)
names = pods.name.call().get().values()
index = int(names[0] == os.environ["TESON_POD"])
with contextlib.suppress(actor.SupervisionError):
    pods.slice(hosts=index).kill_agent.call().get()
again = hosts.slice(hosts=index).spawn_procs().spawn("again", Pod)
print(names[index], "became", again.name.call_one().get())
