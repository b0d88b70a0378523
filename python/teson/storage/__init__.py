"""Object storage, in a child process of `teson` or of a worker.

Its parents are `checkpoint::ask_bucket` and `cluster::RunMirror`. Nothing here is a public
interface.
"""
