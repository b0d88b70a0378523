"""The main module of a proc in a container."""

from teson.actor.process import serve

serve()
