/* Stands in for every program of an image, its shell included. `standins.py` builds it.
 *
 * A health check succeeds. A container's main process answers with the port's number at each of TCP_PORTS and
 * UDP_PORTS, unless the hash of its arguments is in ONE_OFFS. */
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { PORTS_MAX = 256 };
static struct pollfd sockets[PORTS_MAX];
static int ports[PORTS_MAX], count;

static void stop(int number) { _exit(0); }

static void open_ports(const char *variable, int type) {
    char *list = getenv(variable);
    for (int port, on = 1; count < PORTS_MAX && (port = strtol(list, &list, 10)); count++) {
        struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port)};
        int fd = socket(AF_INET, type, 0);
        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
        if (bind(fd, (void *)&address, sizeof address) || (type == SOCK_STREAM && listen(fd, 16))) {
            fprintf(stderr, "port %d: %m\n", port);
            exit(1);
        }
        sockets[count] = (struct pollfd){fd, POLLIN};
        ports[count] = port;
    }
}

static void answer(int fd, int port) {
    char request[4096], text[128];
    struct sockaddr_storage peer;
    socklen_t size = sizeof peer;
    int length = sprintf(text, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 14\r\n\r\nstand-in %05d", port);
    if (recvfrom(fd, request, sizeof request, 0, (void *)&peer, &size) > 0)
        sendto(fd, text, length, MSG_NOSIGNAL, size ? (void *)&peer : NULL, size);
}

/* Returns the Adler-32 checksum of the arguments after the program's name. */
static unsigned checksum(char **words) {
    unsigned low = 1, high = 0;
    while (*++words)
        for (unsigned char *byte = (void *)*words; *byte; byte++)
            low = (low + *byte) % 65521, high = (high + low) % 65521;
    return high << 16 | low;
}

int main(int argc, char **argv) {
    char hash[9];
    sprintf(hash, "%08x", checksum(argv));
    if ((getpid() != 1 && getppid() != 1) || strstr(getenv("ONE_OFFS"), hash)) return 0;
    signal(SIGTERM, stop), signal(SIGINT, stop), signal(SIGQUIT, stop), signal(SIGCHLD, SIG_IGN);
    open_ports("TCP_PORTS", SOCK_STREAM);
    int streams = count;
    open_ports("UDP_PORTS", SOCK_DGRAM);
    for (;;) {
        if (poll(sockets, count, -1) <= 0) continue;
        for (int i = 0; i < count; i++) {
            if (!sockets[i].revents) continue;
            if (i >= streams) {
                answer(sockets[i].fd, ports[i]);
                continue;
            }
            int client = accept(sockets[i].fd, NULL, NULL);
            if (!fork()) answer(client, ports[i]), _exit(0);
            close(client);
        }
    }
}
