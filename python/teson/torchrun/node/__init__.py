"""The process that launches and watches the ranks of one node. loop.py is its main program."""
