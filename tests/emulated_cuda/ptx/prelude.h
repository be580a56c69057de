// The beginning of each translated kernel. Every register is a u64 that holds the bits of a value.
#include <stdint.h>

// PTX's names of integer types
typedef uint64_t u64; typedef uint32_t u32; typedef uint16_t u16; typedef uint8_t u8;
typedef int64_t s64; typedef int32_t s32; typedef int16_t s16; typedef int8_t s8;

// from machine.c
enum Stop { ENDED, BARRIER, WARP_SYNC };
void access_global(u64 address, int bytes, void* value, int writes, int line);
void access_shared(u64 address, int bytes, void* value, int writes, int line);
extern u64 exchange[];

// from bits to a number
static float f32(u64 bits) { union { u32 bits; float x; } v = {bits}; return v.x; }
static double f64(u64 bits) { union { u64 bits; double x; } v = {bits}; return v.x; }
static float f16(u64 bits) { union { u16 bits; _Float16 x; } v = {bits}; return v.x; }
static float bf16(u64 bits) { return f32(bits << 16); }

// from a number to bits, rounded to nearest even
static u64 bits_f32(float x) { union { float x; u32 bits; } v = {x}; return v.bits; }
static u64 bits_f64(double x) { union { double x; u64 bits; } v = {x}; return v.bits; }
static u64 bits_f16(float x) { union { _Float16 x; u16 bits; } v = {x}; return v.bits; }
static u64 bits_bf16(float x) {
  const u32 bits = bits_f32(x);
  return x != x ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

// prmt: each nibble of the selector picks one of eight bytes, or with its top bit that byte's sign.
static u32 permute(u32 low, u32 high, u32 selector) {
  const u64 bytes = (u64)high << 32 | low;
  u32 result = 0;
  for (int i = 0; i < 4; i++) {
    const int nibble = selector >> 4 * i & 15;
    u8 byte = bytes >> 8 * (nibble & 7);
    if (nibble & 8) byte = byte >> 7 ? 0xff : 0;
    result |= (u32)byte << 8 * i;
  }
  return result;
}
