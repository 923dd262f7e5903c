/* A path between two network namespaces, with delay, jitter, loss and a bottleneck; for kernels without netem.
 *
 * Usage: wire NAMESPACE NAMESPACE DELAY JITTER LOSS BYTES_PER_SECOND QUEUE_BYTES
 *
 * Creates the device eth0 in both namespaces, prints one line, and forwards packets until standard input ends. Times
 * are in seconds. All figures apply to each direction. A packet is lost at random, then waits in a tail-drop queue for
 * the bottleneck, and is then delayed by DELAY plus a random part of JITTER, which reorders packets. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define MAX_PACKETS (1 << 18)
#define BATCH 64
#define MIN_WAIT 1e-4

typedef struct {
    double due;
    int to, size;
    unsigned char data[];
} Packet;

static double delay, jitter, loss, rate, queue_bytes;
static double idle_at[2]; /* when the bottleneck towards each host has sent its queue */
static Packet *heap[MAX_PACKETS];
static int count;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec * 1e-9;
}

static void push(Packet *packet) {
    int at = count++;
    for (; at && packet->due < heap[(at - 1) / 2]->due; at = (at - 1) / 2) heap[at] = heap[(at - 1) / 2];
    heap[at] = packet;
}

static Packet *pop(void) {
    Packet *first = heap[0], *last = heap[--count];
    int at = 0;
    for (int child; (child = 2 * at + 1) < count; at = child) {
        if (child + 1 < count && heap[child + 1]->due < heap[child]->due) child++;
        if (heap[child]->due >= last->due) break;
        heap[at] = heap[child];
    }
    heap[at] = last;
    return first;
}

static void admit(int to, const unsigned char *data, int size) {
    double time = now();
    if (count == MAX_PACKETS || drand48() < loss) return;
    if (idle_at[to] < time) idle_at[to] = time;
    if ((idle_at[to] - time) * rate + size > queue_bytes) return;
    Packet *packet = malloc(sizeof *packet + size);
    if (!packet) return;
    idle_at[to] += size / rate;
    packet->due = idle_at[to] + delay + drand48() * jitter;
    packet->to = to;
    packet->size = size;
    memcpy(packet->data, data, size);
    push(packet);
}

static int open_device(const char *namespace) {
    struct ifreq request = {.ifr_name = "eth0", .ifr_flags = IFF_TUN | IFF_NO_PI};
    char path[256];
    snprintf(path, sizeof path, "/run/netns/%s", namespace);
    if (setns(open(path, O_RDONLY), CLONE_NEWNET)) perror(path), exit(1);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request)) perror("/dev/net/tun"), exit(1);
    return device;
}

int main(int argc, char **argv) {
    static unsigned char data[65536];
    if (argc != 8) return fputs("usage: see the source\n", stderr), 2;
    delay = atof(argv[3]), jitter = atof(argv[4]), loss = atof(argv[5]);
    rate = atof(argv[6]), queue_bytes = atof(argv[7]);
    struct pollfd polled[3] = {{open_device(argv[1]), POLLIN, 0}, {open_device(argv[2]), POLLIN, 0}, {0, POLLIN, 0}};
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){1}); /* if allowed; a late wire makes bursts */
    puts("ready");
    fflush(stdout);
    while (!polled[2].revents) {
        double wait = count ? heap[0]->due - now() : 60;
        if (wait < MIN_WAIT) wait = MIN_WAIT;
        ppoll(polled, 3, &(struct timespec){(time_t)wait, (wait - (time_t)wait) * 1e9}, NULL);
        for (int from = 0; from < 2; from++) {
            if (polled[from].revents & POLLERR) return 1; /* the device is gone */
            int size;
            for (int n = 0; polled[from].revents && n < BATCH && (size = read(polled[from].fd, data, sizeof data)) > 0; n++)
                admit(1 - from, data, size);
        }
        for (double time = now(); count && heap[0]->due <= time;) {
            Packet *packet = pop();
            if (write(polled[packet->to].fd, packet->data, packet->size) < 0) { /* the device is down: a loss */
            }
            free(packet);
        }
    }
    return 0;
}
