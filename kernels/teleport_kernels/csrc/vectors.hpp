// Vector registers of the widest kind that the processor has, and values in memory of any dtype.

#pragma once

#include <cstdint>
#include <cstring>
#include <type_traits>

#if defined(__SSE2__)
#include <immintrin.h>
#endif

namespace {  // of the one library that includes this, so that all of it can be inlined

// TK_BYTES: bytes of a register. TK_STREAM: store a register non-temporally. TK_STREAMED: let other
// threads see what was stored so.
#if defined(__AVX512F__)
#define TK_BYTES 64
#define TK_STREAM(to, v) _mm512_stream_si512((__m512i*)(to), (__m512i)(v))
#elif defined(__AVX__)
#define TK_BYTES 32
#define TK_STREAM(to, v) _mm256_stream_si256((__m256i*)(to), (__m256i)(v))
#elif defined(__SSE2__)
#define TK_BYTES 16
#define TK_STREAM(to, v) _mm_stream_si128((__m128i*)(to), (__m128i)(v))
#else
#define TK_BYTES 16
#define TK_STREAM(to, v) (*(to) = (v))
#endif
#if defined(__SSE2__)
#define TK_STREAMED() _mm_sfence()
#else
#define TK_STREAMED() ((void)0)
#endif
#define TK_INLINE __attribute__((always_inline)) inline
// Unroll a loop over an array of registers before the compiler decides to keep that in memory.
#define TK_UNROLL _Pragma("GCC unroll 16")
// Such a loop, of r over 0 .. M - 1.
#define TK_EACH(r, M) TK_UNROLL for (int r = 0; r < M; ++r)
template <class A> struct Wide {
    typedef A Vector __attribute__((vector_size(TK_BYTES), may_alias));
    static constexpr int64_t size = TK_BYTES / sizeof(A);
};
using Floats = Wide<float>::Vector;
using Words = Wide<uint32_t>::Vector;
typedef uint16_t Halves __attribute__((vector_size(TK_BYTES / 2), may_alias));

// widened: a register of bfloat16 or float16 values as float32. narrowed: back, rounded to nearest
// even.
struct BF16 {
    uint16_t bits;
};
inline Floats widened(BF16, const Halves h) {
#if defined(__AVX512F__)  // GCC 12 would convert the halves of a register separately
    return (Floats)((Words)_mm512_cvtepu16_epi32((__m256i)h) << 16);
#elif defined(__AVX2__)
    return (Floats)((Words)_mm256_cvtepu16_epi32((__m128i)h) << 16);
#else
    return (Floats)(__builtin_convertvector(h, Words) << 16);
#endif
}
// Round to bfloat16, in the upper half of each word. A NaN stays one.
inline Words rounded(const Floats v) {
    const Words bits = (Words)v;
    return v != v ? Words{} + 0x7fc00000 : bits + 0x7fff + ((bits >> 16) & 1);
}
inline Halves narrowed(BF16, const Floats v) {
#if defined(__AVX512F__)
    return (Halves)_mm512_cvtepi32_epi16((__m512i)(rounded(v) >> 16));
#elif defined(__AVX2__)
    const __m256i words = (__m256i)(rounded(v) >> 16);
    return (Halves)_mm_packus_epi32(_mm256_castsi256_si128(words),
                                    _mm256_extracti128_si256(words, 1));
#else
    return __builtin_convertvector(rounded(v) >> 16, Halves);
#endif
}
#ifdef TK_HALF
inline Floats widened(_Float16, const Halves h) {
#if defined(__AVX512F__)
    return (Floats)_mm512_cvtph_ps((__m256i)h);
#elif defined(__F16C__)
    return (Floats)_mm256_cvtph_ps((__m128i)h);
#else
    typedef _Float16 Values __attribute__((vector_size(TK_BYTES / 2)));
    return __builtin_convertvector((Values)h, Floats);
#endif
}
inline Halves narrowed(_Float16, const Floats v) {
#if defined(__AVX512F__)
    return (Halves)_mm512_cvtps_ph((__m512)v, _MM_FROUND_TO_NEAREST_INT);
#elif defined(__F16C__)
    return (Halves)_mm256_cvtps_ph((__m256)v, _MM_FROUND_TO_NEAREST_INT);
#else
    typedef _Float16 Values __attribute__((vector_size(TK_BYTES / 2)));
    return (Halves)__builtin_convertvector(v, Values);
#endif
}
#endif

// Copy n values. Inline, since rows of a fleet are too short for the call of a function.
template <class T> inline void copy(T* __restrict to, const T* __restrict from, const int64_t n) {
    constexpr int64_t V = TK_BYTES / sizeof(T);
    if (n < V) {
        std::memcpy(to, from, n * sizeof(T));
        return;
    }
    for (int64_t c = 0; c < n - V; c += V) std::memcpy(to + c, from + c, TK_BYTES);
    std::memcpy(to + n - V, from + n - V, TK_BYTES);
}

// Load at most a register of values in the accumulation type A, and store them as T.
template <class A, class T> inline typename Wide<A>::Vector load(const T* from, int64_t n) {
    if constexpr (sizeof(T) == sizeof(A)) {
        typename Wide<A>::Vector v = {};
        std::memcpy(&v, from, n * sizeof(T));
        return v;
    } else {
        Halves h = {};
        std::memcpy(&h, from, n * sizeof(T));
        return widened(T(), h);
    }
}
template <class T, class Vector> inline void store(T* to, const Vector v, int64_t n) {
    if constexpr (sizeof(T) == sizeof(v[0])) {
        std::memcpy(to, &v, n * sizeof(T));
    } else {
        const Halves h = narrowed(T(), v);
        std::memcpy(to, &h, n * sizeof(T));
    }
}

// unpack: a whole register of values of type T, or what was computed from them, as registers of the
// accumulation type. pack: back, rounded. In which of two registers a value is does not matter
// between the two, so that bfloat16 needs no shuffling.
template <class A, class Vector, int N> TK_INLINE void unpack(Vector (&to)[N], const A* from) {
    for (int p = 0; p < N; ++p) to[p] = load<A>(from + p * Wide<A>::size, Wide<A>::size);
}
TK_INLINE void unpack(Floats (&to)[2], const BF16* from) {
    Words pairs;
    std::memcpy(&pairs, from, TK_BYTES);
    to[0] = (Floats)(pairs << 16);
    to[1] = (Floats)(pairs & 0xffff0000);
}
#ifdef TK_HALF
TK_INLINE void unpack(Floats (&to)[2], const _Float16* from) {
    constexpr int64_t V = Wide<float>::size;
    for (int p = 0; p < 2; ++p) to[p] = load<float>(from + p * V, V);
}
#endif
template <class Y, class T, class Vector> TK_INLINE Words pack(const Vector (&v)[1]) {
    return (Words)v[0];
}
template <class Y, class T> TK_INLINE Words pack(const Floats (&v)[2]) {
    if constexpr (std::is_same_v<Y, BF16>)
        return rounded(v[0]) >> 16 | (rounded(v[1]) & 0xffff0000);
#if defined(__AVX2__) && TK_BYTES == 32
    if constexpr (std::is_same_v<T, BF16>) {
        const Words low = rounded(v[0]) >> 16, high = rounded(v[1]) >> 16;
        const __m256i quarters = _mm256_packus_epi32((__m256i)low, (__m256i)high);
        return (Words)_mm256_permute4x64_epi64(quarters, 0b11011000);
    }
#endif
    const Halves low = narrowed(T(), v[0]), high = narrowed(T(), v[1]);
#if defined(__AVX512F__)
    return (Words)_mm512_inserti64x4(_mm512_castsi256_si512((__m256i)low), (__m256i)high, 1);
#elif defined(__AVX__)
    return (Words)_mm256_set_m128i((__m128i)high, (__m128i)low);
#else
    Words both;
    std::memcpy(&both, &low, TK_BYTES / 2);
    std::memcpy((char*)&both + TK_BYTES / 2, &high, TK_BYTES / 2);
    return both;
#endif
}

// Copy n values to the accumulation type.
template <class T, class A> inline void widen(A* to, const T* from, int64_t n) {
    constexpr int64_t V = Wide<A>::size;
    if constexpr (sizeof(T) == sizeof(A)) return copy(to, from, n);
    int64_t c = 0;
    for (; c + V <= n; c += V) store(to + c, load<A>(from + c, V), V);
    if (c < n) store(to + c, load<A>(from + c, n - c), n - c);
}

// Return n values in the accumulation type: where they lie, or else copied to the buffer.
template <class T, class A> inline const A* wide(const T* from, A* buffer, int64_t n) {
    if constexpr (sizeof(T) == sizeof(A)) {
        return from;
    } else {
        widen(buffer, from, n);
        return buffer;
    }
}

// Count the elements of `to` before the first one that a register may be streamed to.
template <class T> inline int64_t unaligned(const T* to, const int64_t n) {
    const int64_t head = int64_t(-uintptr_t(to) % TK_BYTES / sizeof(T));
    return head < n ? head : n;
}

// Copy n values by non-temporal stores, which neither read the destination first nor cache it.
template <class T> inline void stream(T* __restrict to, const T* __restrict from, const int64_t n) {
    using Vector = typename Wide<int32_t>::Vector;
    constexpr int64_t V = TK_BYTES / sizeof(T);
    int64_t c = unaligned(to, n);
    std::memcpy(to, from, c * sizeof(T));
    for (; c + V <= n; c += V) {
        Vector v;
        std::memcpy(&v, from + c, TK_BYTES);
        TK_STREAM((Vector*)(to + c), v);
    }
    std::memcpy(to + c, from + c, (n - c) * sizeof(T));
}

}  // namespace
