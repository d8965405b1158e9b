"""Code that makes a process on Linux resemble one on macOS. It is no substitute for the real system."""

# For a file sitecustomize.py. Each F_FULLFSYNC adds a line with the file's inode to "full-syncs" beside it.
LIKE_MACOS = """
import errno, fcntl, os, resource, select, socket, struct, sys, time

real_socket, real_fcntl, real_limit, peer_option = socket.socket, fcntl.fcntl, resource.setrlimit, socket.SO_PEERCRED
real_getsockopt, real_bind, bound = real_socket.getsockopt, real_socket.bind, {}
for module, beginnings in (
    (os, "fdatasync posix_f POSIX_FADV eventfd EFD_ sched_ pidfd_ memfd_ pipe2 getresuid O_TMPFILE"),
    (select, "epoll EPOLL"),
    (socket, "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK"),
    (time, "CLOCK_BOOTTIME"),
):
    for name in [name for name in vars(module) if name.startswith(tuple(beginnings.split()))]:
        delattr(module, name)
sys.modules.pop("selectors", None)  # it has chosen epoll when socket imported it
fcntl.F_FULLFSYNC, socket.LOCAL_PEERCRED = 51, 1

def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(arguments[0]))

def control_file(descriptor, command, *more):
    if command != fcntl.F_FULLFSYNC:
        return real_fcntl(descriptor, command, *more)
    with open(os.path.join(os.path.dirname(__file__), "full-syncs"), "a") as calls:
        print(os.fstat(descriptor).st_ino, file=calls)
    return 0

def getsockopt(self, level, option, *size):
    if (self.family, level, option) != (socket.AF_UNIX, 0, socket.LOCAL_PEERCRED):
        return real_getsockopt(self, level, option, *size)
    _, user, group = struct.unpack("iII", real_getsockopt(self, socket.SOL_SOCKET, peer_option, 12))
    return struct.pack("IIh16I", 0, user, 1, group, *[0] * 15)[: size[0]]

def bind(self, address):
    if address in bound and bound[address].fileno() >= 0:  # also with SO_REUSEADDR, and if the other does not listen
        raise OSError(errno.EADDRINUSE, "Address already in use")
    real_bind(self, address)
    bound[self.getsockname()] = self

def setrlimit(kind, limits):
    if kind == resource.RLIMIT_NOFILE and limits[0] > 10240:  # kern.maxfilesperproc
        raise ValueError("current limit exceeds maximum limit")
    real_limit(kind, limits)

sys.addaudithook(hide_proc)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
fcntl.fcntl, real_socket.getsockopt, real_socket.bind, resource.setrlimit = control_file, getsockopt, bind, setrlimit
"""
