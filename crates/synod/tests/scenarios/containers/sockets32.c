/* A 32-bit program that asks for sockets as glibc does, and prints what it gets. It needs no library. */

static long call(long number, long first, const void *second, long third) {
  long result;
  __asm__ volatile("int $0x80" : "=a"(result) : "a"(number), "b"(first), "c"(second), "d"(third) : "memory");
  return result;
}

static void try_socket(const char *name, long family, long type) {
  const long arguments[3] = {family, type, 0};
  int is_granted = call(102, 1, arguments, 0) >= 0;
  call(4, 1, name, 4);
  call(4, 1, is_granted ? " granted\n" : " refused\n", 9);
}

void _start(void) {
  try_socket("inet", 2, 1);
  try_socket("unix", 1, 1);
  try_socket("alg ", 38, 5);
  call(1, 0, 0, 0);
}
