"""Runs a suite in private PID, mount, network, IPC, UTS and cgroup namespaces, below the caller's cgroups.

A suite ends with `sys.exit(sandbox.main(name, prepare, test))`. Four processes take part:

    caller      prepares, waits, and removes the cgroups and the work directory
     keeper     joins the new cgroups and creates the namespaces
      init      is PID 1 and reaps orphans; when it exits, the kernel kills all other processes and frees mounts and networks
       test     runs the steps

The keeper and init are killed when their parent exits, so no daemon outlives the caller, even after SIGKILL.
"""

import contextlib
import ctypes
import os
import shutil
import signal
import sys
import tempfile
import traceback
from dataclasses import dataclass
from pathlib import Path

from steps import Failure, Skip, Steps, require_programs, run, wait_until

CGROUPS = Path("/sys/fs/cgroup")
# CLONE_NEWNS, CLONE_NEWCGROUP, CLONE_NEWUTS, CLONE_NEWIPC, CLONE_NEWPID and CLONE_NEWNET.
NAMESPACE_FLAGS = 0x00020000 | 0x02000000 | 0x04000000 | 0x08000000 | 0x20000000 | 0x40000000
PR_SET_PDEATHSIG = 1
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# Container runtimes raise limits in these directories, and most of those limits apply to the whole host.
HOST_SYSCTLS = ("/proc/sys/kernel", "/proc/sys/vm", "/proc/sys/fs")
LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass
class Hierarchy:
    """A mounted cgroup hierarchy. `controllers` is empty for cgroup v2. `group` is the directory of the sandbox's cgroup."""

    mount_point: Path
    controllers: str
    group: Path


def main(name, prepare, test):
    """Calls `prepare()` on the host, which has the network, and then `test(steps, work, prepared)` in the sandbox.

    `prepared` is the result of `prepare`, and `work` is an empty directory that is removed afterwards. Either function may raise
    `Skip`. The sandbox has an empty /run, a loopback interface, and read-only views of the host's kernel settings.
    Prints the totals, and returns the exit status.
    """
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for number in STOP_SIGNALS:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as cleanup:
        try:
            require_namespaces()
            prepared = prepare()
            work = Path(tempfile.mkdtemp(prefix=f"lictor-{name}-"))
            cleanup.callback(shutil.rmtree, work)
            hierarchies = create_cgroups(work.name, cleanup)
        except Exception as error:
            steps = Steps()
            steps.report_error(name, error)
            return steps.finish()
        keeper = fork(lambda: keep_namespaces(hierarchies, lambda: run_test(name, test, hierarchies, work, prepared)))
        try:
            return wait_for(keeper)
        except SystemExit:
            os.kill(keeper, signal.SIGKILL)
            raise
        finally:
            # A second Ctrl-C would interrupt the cleanup.
            for number in STOP_SIGNALS:
                signal.signal(number, signal.SIG_IGN)


def require_namespaces():
    if os.geteuid() != 0:
        raise Skip("needs root")
    require_programs("unshare", "ip", "mount")
    try:
        run("unshare", "--pid", "--mount", "--net", "--ipc", "--uts", "--cgroup", "--fork", "--mount-proc", "true")
    except Failure as failure:
        raise Skip(f"this host does not allow new namespaces: {failure}") from None


def mounted_hierarchies(group_name):
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        for _, mount_point, kind, options, *_ in mounts:
            is_match = kind == "cgroup" and controllers.split(",")[0] in options.split(",") if controllers else kind == "cgroup2"
            if is_match and Path(mount_point).is_relative_to(CGROUPS):
                yield Hierarchy(Path(mount_point), controllers, Path(mount_point + path, group_name))
                break


def create_cgroups(group_name, cleanup):
    hierarchies = list(mounted_hierarchies(group_name))
    if not hierarchies:
        raise Skip(f"needs cgroups in {CGROUPS}")
    for hierarchy in hierarchies:
        try:
            hierarchy.group.mkdir()
        except OSError as error:
            raise Skip(f"this host does not allow new cgroups: {error}") from None
        cleanup.callback(wait_until, f"{hierarchy.group} is empty", lambda group=hierarchy.group: remove_cgroup(group))
        # A new cpuset of cgroup v1 has no processors, and accepts no process until it has some.
        if "cpuset" in hierarchy.controllers.split(","):
            for file in ("cpuset.cpus", "cpuset.mems"):
                (hierarchy.group / file).write_text((hierarchy.group.parent / file).read_text())
    return hierarchies


def remove_cgroup(group):
    """Removes a cgroup and those below it. Returns False while the kernel is still ending their processes."""
    for directory, _, _ in os.walk(group, topdown=False):
        with contextlib.suppress(OSError):
            # A frozen process of cgroup v1 does not die until it is thawed.
            if (state := Path(directory, "freezer.state")).exists():
                state.write_text("THAWED")
            os.rmdir(directory)
    return not group.exists()


def fork(function):
    """Calls `function` in a child process, which exits with its result and is killed if this process exits first."""
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    status = 1
    try:
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        status = function()
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        # A normal exit would run the caller's cleanup in this process too.
        os._exit(status)


def wait_for(child):
    """Reaps processes until `child` exits, and returns its status as a shell would."""
    while True:
        pid, status = os.wait()
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


def keep_namespaces(hierarchies, function):
    for hierarchy in hierarchies:
        (hierarchy.group / "cgroup.procs").write_text("0")
    if LIBC.unshare(NAMESPACE_FLAGS) != 0:
        raise OSError(ctypes.get_errno(), "failed to create namespaces")
    return wait_for(fork(lambda: wait_for(fork(function))))


def run_test(name, test, hierarchies, work, prepared):
    steps = Steps()
    try:
        mount_private_views(hierarchies)
        # In a container, the work directory is on overlayfs, which cannot hold the layers of another overlay.
        if run("stat", "--file-system", "--format=%T", work) == "overlayfs":
            run("mount", "-t", "tmpfs", "tmpfs", work)
        run("ip", "link", "set", "lo", "up")
        test(steps, work, prepared)
    except Exception as error:
        steps.report_error(name, error)
    return steps.finish()


def mount_private_views(hierarchies):
    run("mount", "--make-rprivate", "/")
    run("mount", "-t", "proc", "proc", "/proc")
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    for directory in HOST_SYSCTLS:
        run("mount", "--bind", "-o", "ro", directory, directory)
    # A new sysfs lists the sandbox's network interfaces. Runtimes read the mount table, so the host's cgroups must leave it.
    run("umount", "--lazy", "/sys")
    run("mount", "-t", "sysfs", "sysfs", "/sys")
    if hierarchies[0].mount_point != CGROUPS:
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", CGROUPS)
    for hierarchy in hierarchies:
        hierarchy.mount_point.mkdir(exist_ok=True)
        if not hierarchy.controllers:
            run("mount", "-t", "cgroup2", "cgroup2", hierarchy.mount_point)
            continue
        options = hierarchy.controllers.replace("name=", "none,name=")
        run("mount", "-t", "cgroup", "-o", options, "cgroup", hierarchy.mount_point)
        if "," in hierarchy.controllers:
            for controller in hierarchy.controllers.split(","):
                (CGROUPS / controller).symlink_to(hierarchy.mount_point.name)


def overlay(directory, work):
    """Makes later changes to a directory of the host, such as /etc, private to the sandbox."""
    layers = Path(tempfile.mkdtemp(prefix="overlay-", dir=work))
    mount_overlay(directory, layers, directory)


def mount_overlay(lower, layers, target):
    """Mounts a writable view of `lower` on `target`. The changes are kept in `layers`."""
    for directory in (layers / "upper", layers / "work", Path(target)):
        directory.mkdir(parents=True, exist_ok=True)
    try:
        run("mount", "-t", "overlay", "-o", f"lowerdir={lower},upperdir={layers}/upper,workdir={layers}/work", "overlay", target)
    except Failure as failure:
        raise Skip(f"needs overlayfs: {failure}") from None
