"""Object storage, in a child process of `teson` or of a worker.

Its parents are `checkpoint::ask_bucket` and `controller::RunMirror`. Nothing here is a public
interface.
"""
