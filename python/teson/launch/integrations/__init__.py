"""Adapters for other libraries, one module each. Only this package patches a library."""
