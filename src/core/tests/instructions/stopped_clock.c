// Stops the clocks of the program that callgrind runs. No timer fires, and no request seems slow. So the program does
// the same work on a fast machine and on a busy one.

#include <sys/auxv.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <time.h>

// This time is in the future of the kernel's monotonic clock. So a thread that waits for a deadline sleeps.
int clock_gettime(clockid_t clock, struct timespec *time) {
    *time = (struct timespec){.tv_sec = 2000000000};
    return 0;
}

// A runtime would wake up again and again, only to see that its next timer is not due.
int epoll_wait(int poller, struct epoll_event *events, int events_max, int timeout_ms) {
    return epoll_pwait(poller, events, events_max, timeout_ms > 0 ? -1 : timeout_ms, 0);
}

// Valgrind unmaps the vDSO. The crate rustix still gets its address from the kernel, and would crash when it reads
// there. If it finds zeros, it makes system calls.
__attribute__((constructor)) static void blank_vdso(void) {
    const int get_auxv = 0x41555856;
    unsigned long entries[128] = {0};
    if (getauxval(AT_SYSINFO_EHDR) || prctl(get_auxv, entries, sizeof entries, 0, 0) < 0) return;
    for (int n = 0; n < 128; n += 2) {
        if (entries[n] == AT_SYSINFO_EHDR) {
            mmap((void *)entries[n + 1], 1, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
        }
    }
}
