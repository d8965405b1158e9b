"""Code for a node's process that makes its syncs fail."""

# Found by the child's interpreter before anything else: syncs fail once a file named "break" lies there.
BROKEN_SYNC = """
import errno, os
real = os.fdatasync
def fdatasync(descriptor):
    if os.path.exists("break"):
        raise OSError(errno.EIO, "Input/output error")
    real(descriptor)
os.fdatasync = fdatasync
"""
