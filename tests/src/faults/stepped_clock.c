/* Shifts the wall clock of one process by the milliseconds that a file holds, while it runs; every other clock is the
 * machine's. Built and preloaded by stepped_clock.rs. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *step_ms;

__attribute__((constructor)) static void map_step(void)
{
    const char *path = getenv("MERIDIAN_TEST_CLOCK_STEP");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0)
        return;
    void *page = mmap(NULL, sizeof(int64_t), PROT_READ, MAP_SHARED, file, 0);
    if (page != MAP_FAILED)
        step_ms = page;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time)
{
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && step_ms) {
        int64_t nanoseconds = time->tv_nsec + *step_ms % 1000 * 1000000;
        int64_t carry = nanoseconds < 0 ? -1 : nanoseconds >= 1000000000 ? 1 : 0;
        time->tv_sec += *step_ms / 1000 + carry;
        time->tv_nsec = nanoseconds - carry * 1000000000;
    }
    return result;
}
