"""File systems on loop devices, whose power can be cut."""

import contextlib
import fcntl
import os
import struct

from steps import Failure, Skip, require_programs, run

# The image is sparse. Lictor shrinks its buffers on a disk below 512 MiB.
IMAGE_BYTES = 1 << 30
# ext4 and XFS share the request and its flag. NOLOGFLUSH discards the page cache's dirty data and the journal's open transaction.
FS_IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2


class LoopDisk:
    """A new file system, which is mounted at `path` inside a `with` block.

    `mount -o loop` makes the kernel detach the device with the last mount. The end of the sandbox's mount namespace therefore
    frees it even after SIGKILL.
    """

    def __init__(self, file_system, path):
        self.file_system, self.path, self.image = file_system, path, path.with_suffix(".img")
        self.descriptor = None

    def __enter__(self):
        require_programs(f"mkfs.{self.file_system}")
        self.path.mkdir()
        with self.image.open("xb") as image:
            image.truncate(IMAGE_BYTES)
        run(f"mkfs.{self.file_system}", "-q", self.image)
        try:
            self.mount()
        except Failure as failure:
            raise Skip(f"needs loop devices and a kernel with {self.file_system}: {failure}") from None
        return self

    def __exit__(self, *_):
        with contextlib.suppress(Failure):
            self.unmount()
        self.image.unlink()

    def mount(self):
        run("mount", "-t", self.file_system, "-o", "loop", self.image, self.path)
        # The shutdown of any other file system would take the host down, so it uses only a descriptor that passed this check.
        if not os.path.ismount(self.path):
            raise Failure(f"{self.image} is not mounted at {self.path}")
        self.descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)

    def unmount(self):
        if self.descriptor is not None:
            os.close(self.descriptor)
            self.descriptor = None
            run("umount", self.path)

    def cut_power(self):
        """Nothing more reaches the device after this call."""
        fcntl.ioctl(self.descriptor, FS_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))

    def restore_power(self):
        """Replays the journal. Every process that used the file system must have exited."""
        self.unmount()
        self.mount()
