"""Lets a script's files change once, although many workers run the script, and run it again."""
