// The machine that runs translated PTX: programs of warps, barriers, shared memory, and a check of
// each access to global memory. It is compiled as one file with driver.c, whose `u64` and
// `error_message` it uses.
#include <setjmp.h>
#include <stdio.h>
#include <stdlib.h>

enum { WARP = 32, MAX_THREADS = 1024, MAX_REGIONS = 32 };
enum { CELL = 2 };                     // bytes that are watched together: the narrowest dtype
enum { LARGEST_WATCHED = 1 << 24 };    // larger blocks are only checked for bounds
enum { SEVERAL = -1 };
enum Stop { ENDED, BARRIER, WARP_SYNC };  // as in prelude.h

// Who has made an access. Programs count from 1, so 0 is nobody. The epoch counts barriers.
typedef struct { int program, thread, epoch; } Actor;
typedef struct { Actor writer, reader; } Cell;
typedef struct { u64 base, size; Cell* cells; } Region;

// A translated kernel. It runs one thread until it stops; registers[0] says where it continues.
typedef enum Stop (*Thread)(u64* registers, u64* parameters, int thread, int program, int programs);

static Region regions[MAX_REGIONS];  // the blocks that the kernel's arguments point into
static int n_regions;
static Actor running;
static char shared_memory[1 << 16];
static u64 shared_size;
static jmp_buf on_fault;
u64 exchange[MAX_THREADS];  // values that the lanes of a warp show each other

#define FAULT(...) (snprintf(error_message, sizeof error_message, __VA_ARGS__), longjmp(on_fault, 1))

// Whether nothing orders an earlier access before the running thread's. Only a barrier does, and
// only within a program.
static int is_concurrent(Actor earlier) {
  if (!earlier.program) return 0;
  if (earlier.program != running.program) return 1;
  return earlier.epoch == running.epoch && earlier.thread != running.thread;
}

static void watch(Cell* cell, int writes, int changes, int line) {
  const int conflicts = is_concurrent(cell->writer) || (writes && is_concurrent(cell->reader));
  // Triton lets several threads store the same value, which is harmless
  if (conflicts && (!writes || changes))
    FAULT("race: thread %d of program %d %s what another thread has used, PTX line %d",
          running.thread, running.program - 1, writes ? "writes" : "reads", line);
  if (writes) cell->writer = running;
  else if (!is_concurrent(cell->reader)) cell->reader = running;
  else if (cell->reader.program != running.program) cell->reader.program = SEVERAL;
  else cell->reader.thread = SEVERAL;
}

void access_global(u64 address, int bytes, void* value, int writes, int line) {
  if (address % bytes) FAULT("misaligned address, %d bytes, PTX line %d", bytes, line);
  Region* region = regions;
  while (region < regions + n_regions &&
         (address < region->base || address + bytes > region->base + region->size))
    region++;
  if (region == regions + n_regions) FAULT("illegal address, PTX line %d", line);
  for (int at = 0; region->cells && at < bytes; at += CELL) {
    const int changes = writes && memcmp((char*)address + at, (char*)value + at, CELL);
    watch(region->cells + (address + at - region->base) / CELL, writes, changes, line);
  }
  if (writes) memcpy((void*)address, value, bytes);
  else memcpy(value, (void*)address, bytes);
}

void access_shared(u64 address, int bytes, void* value, int writes, int line) {
  if (address % bytes || address + bytes > shared_size)
    FAULT("bad address in shared memory, PTX line %d", line);
  if (writes) memcpy(shared_memory + address, value, bytes);
  else memcpy(value, shared_memory + address, bytes);
}

typedef struct {  // as `Launch` in machine.py
  Thread kernel;
  u64* parameters;
  u64* blocks;  // base and size of each
  int n_blocks, n_registers, programs, threads, shared_bytes;
} Launch;

// Runs a warp until it ends or reaches a barrier. Its lanes only meet at a WARP_SYNC.
static enum Stop run_warp(const Launch* launch, u64* registers, int first) {
  const u64* first_lane = registers + first * launch->n_registers;
  enum Stop stop = WARP_SYNC;
  while (stop == WARP_SYNC)
    for (running.thread = first; running.thread < first + WARP; running.thread++) {
      u64* lane = registers + running.thread * launch->n_registers;
      stop = launch->kernel(lane, launch->parameters, running.thread, running.program - 1,
                            launch->programs);
      if (lane[0] != first_lane[0]) FAULT("a warp diverges at a barrier");
    }
  return stop;
}

// Each warp runs as far ahead of the others as barriers allow, which is the worst case for a kernel
// that lacks one.
static void run_program(const Launch* launch, u64* registers) {
  memset(registers, 0xcd, sizeof(u64) * launch->n_registers * launch->threads);
  memset(shared_memory, 0xff, shared_size);
  for (int thread = 0; thread < launch->threads; thread++)
    registers[thread * launch->n_registers] = 0;
  const int last_warp = launch->threads - WARP;
  enum Stop stop = BARRIER;
  for (running.epoch = 1; stop != ENDED; running.epoch++)
    for (int warp = last_warp; warp >= 0; warp -= WARP) {
      stop = run_warp(launch, registers, warp);
      if (registers[warp * launch->n_registers] != registers[last_warp * launch->n_registers])
        FAULT("warps wait at different barriers");
    }
}

// Runs all programs, the last one first. Returns 1 after a fault, which `error_message` describes.
int run_launch(const Launch* launch) {
  u64* const registers = malloc(sizeof(u64) * launch->n_registers * launch->threads);
  n_regions = launch->n_blocks;
  shared_size = launch->shared_bytes;
  for (int i = 0; i < n_regions; i++) {
    const u64 base = launch->blocks[2 * i], size = launch->blocks[2 * i + 1];
    Cell* cells = size < LARGEST_WATCHED ? calloc(size / CELL + 1, sizeof(Cell)) : NULL;
    regions[i] = (Region){base, size, cells};
  }
  int failed = 0;
  if (setjmp(on_fault)) failed = 1;
  else
    for (running.program = launch->programs; running.program; running.program--)
      run_program(launch, registers);
  for (int i = 0; i < n_regions; i++) free(regions[i].cells);
  free(registers);
  return failed;
}
