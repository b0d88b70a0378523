"""torchtitan's debug model for 25 steps, with a save after every tenth. It resumes by itself."""

import shims
import titan_on_cpus

shims.kill_at_step(13)
titan_on_cpus.train("--module=titan_on_cpus", "--config=tiny")
