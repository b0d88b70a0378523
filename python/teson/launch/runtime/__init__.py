"""The worker process: its native library, output, random number generators and heap."""
