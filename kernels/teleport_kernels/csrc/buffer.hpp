// Memory for the time of one mix.

#pragma once

#include <cstdint>
#include <new>

#ifndef _WIN32
#include <sys/mman.h>
#endif

#include "scratch.hpp"

namespace {

// Ask Linux for huge pages in memory that is about to be written for the first time.
inline void advise_huge_pages(void* memory, int64_t bytes) {
#ifdef MADV_HUGEPAGE
    constexpr uintptr_t PAGE = 2 << 20;
    const uintptr_t first = (uintptr_t(memory) + PAGE - 1) / PAGE * PAGE;
    const uintptr_t last = (uintptr_t(memory) + bytes) / PAGE * PAGE;
    if (first < last) madvise((void*)first, last - first, MADV_HUGEPAGE);
#endif
}

// The uses of buffers that a thread may have at the same time: y, something beside it, and the
// learning rates of a repeated call.
struct Steps;
struct Beside;
struct Rates;

// n values that begin at a line of memory and have any content. A small buffer is the thread's
// scratch for the Use. A large one is freed after the call: else a process would keep a copy of the
// largest rows that it has ever mixed.
template <class Value, class Use = Steps> class Buffer {
    static constexpr size_t MOST_KEPT = 32 * 1024 * 1024;  // bytes
    static constexpr std::align_val_t LINE{64};
    const size_t bytes;

    void* allocate() const {
        if (bytes <= MOST_KEPT) return teleport::scratch<Use>(bytes);
        void* const memory = ::operator new(bytes, LINE);
        advise_huge_pages(memory, bytes);
        return memory;
    }

  public:
    Value* const data;

    explicit Buffer(int64_t n) : bytes(n * sizeof(Value)), data((Value*)allocate()) {}
    Buffer(const Buffer&) = delete;
    ~Buffer() {
        if (bytes > MOST_KEPT) ::operator delete(data, LINE);
    }
};

}  // namespace
