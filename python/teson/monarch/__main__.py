"""Prints the PYTHONPATH under which `import monarch` loads Tesón, for notebooks."""

from teson.actor.startup import python_path_with_monarch

print(python_path_with_monarch())
