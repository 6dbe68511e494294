// Replaces getaddrinfo in a process, through LD_PRELOAD, for the names that end in ".test".
//
// The file with such a name in the current directory contains its IP address, and the seconds that
// the lookup takes. Without the file, the lookup fails as if all name servers were dead.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **result) {
  __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
  if (!name || !strstr(name, ".test")) return real(name, service, hints, result);
  FILE *file = fopen(name, "r");
  if (!file) return EAI_AGAIN;
  char address[64];
  unsigned seconds;
  int count = fscanf(file, "%63s %u", address, &seconds);
  fclose(file);
  if (count != 2) return EAI_AGAIN;
  sleep(seconds);
  return real(address, service, hints, result);
}
