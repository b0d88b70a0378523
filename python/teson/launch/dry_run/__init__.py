"""`teson launch --dry-run`: estimates a script's peak GPU memory without a GPU."""
