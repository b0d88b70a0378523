"""`teson launch --debug`: runs a script or a learner in one process, from a checkpoint."""
