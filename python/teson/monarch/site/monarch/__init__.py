"""Tesón under Monarch's name. teson/monarch/aliases.py lists the modules."""

from teson.monarch import aliases

aliases.install()
