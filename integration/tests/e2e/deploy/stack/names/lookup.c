// With arguments, prints a line for each: the argument, then the addresses of that name or the
// name of that address. Without any, serves NXDOMAIN on 127.0.0.1, as an upstream DNS server.
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <sys/socket.h>

static int serve_nxdomain(void) {
    struct sockaddr_in address = {
        .sin_family = AF_INET, .sin_port = htons(53), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    int server = socket(AF_INET, SOCK_DGRAM, 0);
    if (bind(server, (struct sockaddr *)&address, sizeof address) != 0) return 1;
    for (;;) {
        unsigned char packet[512];
        socklen_t size = sizeof address;
        ssize_t length =
            recvfrom(server, packet, sizeof packet, 0, (struct sockaddr *)&address, &size);
        if (length < 12) continue;
        packet[2] |= 0x80; // A response.
        packet[3] = 0x83;  // Recursion is available, and the name does not exist.
        sendto(server, packet, length, 0, (struct sockaddr *)&address, size);
    }
}

static void look_up(const char *query) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found = NULL;
    struct in_addr ipv4;
    int is_address = inet_pton(AF_INET, query, &ipv4) == 1;
    printf("%s", query);
    if (getaddrinfo(query, NULL, &hints, &found) != 0) found = NULL;
    for (struct addrinfo *one = found; one != NULL; one = one->ai_next) {
        char text[256];
        int flags = is_address ? NI_NAMEREQD : NI_NUMERICHOST;
        if (getnameinfo(one->ai_addr, one->ai_addrlen, text, sizeof text, NULL, 0, flags) == 0)
            printf(" %s", text);
    }
    printf("\n");
}

int main(int count, char **arguments) {
    if (count == 1) return serve_nxdomain();
    for (int index = 1; index < count; index++) look_up(arguments[index]);
    return 0;
}
