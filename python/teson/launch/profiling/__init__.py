"""Records a script's steps with torch's profiler, for `teson profile` and --profile."""
