// Memory that each thread keeps between calls: new memory costs more than a small tile or a round.

#pragma once

#include <cstddef>
#include <new>

#include <pthread.h>

namespace teleport {

// Return this thread's memory for one Use, which is any name. It begins at a line, and has any content.
//
// No other function has a thread_local, and this one is never inline: Clang 14 keeps values in the
// upper registers of AVX-512 across the access, and glibc may overwrite them at a thread's first.
template <class Use> [[gnu::noinline]] static char* scratch(size_t bytes) {
    static constexpr std::align_val_t line{64};
    static thread_local struct Kept {
        char* data = nullptr;
        size_t bytes = 0;
    } kept;
    if (kept.bytes < bytes) {
        // A key frees the memory when the thread ends. A destructor of Kept would not do: MinGW
        // calls it after it has freed the thread's variables.
        static const pthread_key_t owner = [] {
            pthread_key_t key;
            pthread_key_create(&key, [](void* data) { ::operator delete(data, line); });
            return key;
        }();
        ::operator delete(kept.data, line);
        kept = {};  // in case the new memory is refused
        pthread_setspecific(owner, nullptr);
        kept.data = (char*)::operator new(bytes, line);
        kept.bytes = bytes;
        pthread_setspecific(owner, kept.data);
    }
    return kept.data;
}

}  // namespace teleport
