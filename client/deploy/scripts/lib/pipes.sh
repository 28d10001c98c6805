# `make_pipe_directory` creates a private directory, even if the disk is full.

make_pipe_directory() { mktemp -d 2>/dev/null || mktemp -d -p /dev/shm; }
