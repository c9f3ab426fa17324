/*
 * Threads that hang on request: preloaded into a router (stall.rs).
 *
 * While the directory STALL_DIRECTORY has a file with the name of a thread, that thread does not
 * return from reading the clock. While it has the file "disk", no thread returns from a sync.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void stall(const char *name)
{
	int before = errno;
	char path[PATH_MAX];
	snprintf(path, sizeof(path), "%s/%s", getenv("STALL_DIRECTORY"), name);
	while (access(path, F_OK) == 0)
		usleep(20000);
	errno = before;
}

int clock_gettime(clockid_t clock, struct timespec *time)
{
	char thread[16] = "";
	prctl(PR_GET_NAME, thread);
	stall(thread);
	return syscall(SYS_clock_gettime, clock, time);
}

int fsync(int fd)
{
	stall("disk");
	return syscall(SYS_fsync, fd);
}

int fdatasync(int fd)
{
	stall("disk");
	return syscall(SYS_fdatasync, fd);
}
