"""A replicated actor: a fault-tolerant training job that its callers see as one actor.

The manual is docs/guides/replicated_actors.md. A call takes this way:

1. front.py: an ordinary actor in the program receives the call, and encodes it as data.
2. sequencer.py numbers the call, and syncs it to the journal (journal.py).
3. worker.py is the script of a `teson launch` (training_job.py). Its leader fetches the call over
   a link (link.py), and shares it in a round. Then all workers run the endpoint (calling.py).
4. With its next request, the leader returns the answer. The sequencer syncs the call's outcome,
   and only then lets the front reply.

placement.py gives the job its hosts and GPUs, from those of the program. The program steers the job
only through job_client.py, and the workers use it only through teson.launch.serving.

The workers' state has the number of the next call. So workers that resume from a checkpoint simply
ask for the calls that came after it.

Weights do not take this way: weights/ moves them from the leader straight to other actors.
"""

from .metrics import log_metrics
from .named_checkpoints import rewind, save_checkpoint
from .weights import pull_weights

__all__ = ["log_metrics", "pull_weights", "rewind", "save_checkpoint"]
