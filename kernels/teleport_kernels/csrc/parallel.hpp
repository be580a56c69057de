// Loops of microseconds on several threads, also on machines that others use.
//
// OpenMP's barrier waits for every thread, also for one that the system has put aside: a loop of
// twenty microseconds then takes a whole time slice. Here threads claim pieces of the loop. The
// caller claims pieces too, and waits only for those that were claimed, so that an idle core helps
// and a busy one does not hinder. Each thread begins with the same share of every loop: what it
// wrote there last lies in its core's cache, and reading another core's cache is slower than
// memory. Between loops the threads look for the next one for a moment, and then sleep.

#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <mutex>
#include <new>
#include <thread>

#include <pthread.h>

#if defined(__SSE2__)
#include <immintrin.h>
#define TK_PAUSE() _mm_pause()
#elif defined(__aarch64__)
#define TK_PAUSE() asm volatile("yield")
#else
#define TK_PAUSE() ((void)0)
#endif

namespace teleport {

class Pool {
  public:
    using Body = void (*)(void*, int64_t piece, int64_t thread);

  private:
    // One thread's share of the current loop in one word: how many threads may work, and the range
    // of pieces that nobody has claimed. A thread claims a piece by exchanging the word for one
    // without it. The loop cannot end before a claimed piece is done, so that body and context stay
    // valid.
    struct alignas(64) Share {
        static constexpr int PIECE = 24;
        std::atomic<uint64_t> word{0};

        static int64_t field(uint64_t word, int at) {
            return word >> at & ((uint64_t(1) << PIECE) - 1);
        }
        void deal(int64_t limit, int64_t first, int64_t last) {
            word = (uint64_t(limit) << PIECE | uint64_t(last)) << PIECE | uint64_t(first);
        }
        // Claim a piece for a thread, from the front or the back; return -1 where there is none.
        int64_t claim(int64_t thread, bool front) {
            for (uint64_t w = word.load();;) {
                const int64_t first = field(w, 0), last = field(w, PIECE);
                if (first >= last || thread >= field(w, 2 * PIECE)) return -1;
                const uint64_t left = front ? w + 1 : w - (uint64_t(1) << PIECE);
                if (word.compare_exchange_weak(w, left)) return front ? first : last - 1;
            }
        }
    };
    static constexpr int64_t MAX_THREADS = 256, MAX_PIECES = (1 << Share::PIECE) - 1;

    Share shares[MAX_THREADS];
    alignas(64) std::atomic<uint64_t> loop{0};
    std::atomic<int64_t> sleeping{0};
    Body body = nullptr;
    void* context = nullptr;
    std::atomic<int64_t> most_threads{0};
    alignas(64) std::atomic<int64_t> done{0};
    std::mutex mutex, busy;
    std::condition_variable wake;
    int64_t threads = 1;

    // Work on the thread's own share, then on pieces of others. An exception must not leave a loop
    // on which others still work.
    void work(int64_t thread, int64_t most) noexcept {
        int64_t count = 0;
        for (int64_t s = 0; s < most; ++s)
            for (int64_t i; (i = shares[(thread + s) % most].claim(thread, s == 0)) >= 0; ++count)
                body(context, i, thread);
        if (count) done.fetch_add(count, std::memory_order_release);
    }

    void serve(int64_t thread) {
        using Clock = std::chrono::steady_clock;
        uint64_t seen = 0;
        const auto another = [&] { return loop.load() != seen; };
        for (;;) {
            const auto until = Clock::now() + std::chrono::microseconds(50);
            for (int spins = 1; !another(); ++spins) {
                TK_PAUSE();
                if (spins % 64 || Clock::now() < until) continue;
                std::unique_lock<std::mutex> lock(mutex);
                ++sleeping;
                wake.wait(lock, another);
                --sleeping;
            }
            seen = loop.load();
            work(thread, most_threads);
        }
    }

  public:
    // The pool is never destroyed, since its threads live as long as the process. A fork gets a new
    // one: it has none of the threads, and locks may be held by them.
    static Pool& instance() {
        static Pool* pool = [] {
#ifndef _WIN32
            pthread_atfork(nullptr, nullptr, [] { pool = new Pool; });
#endif
            return new Pool;
        }();
        return *pool;
    }

    // Call what(with, piece, thread) for the pieces 0 .. n - 1, on at most `most` threads.
    void run(int64_t most, int64_t n, Body what, void* with) {
        std::unique_lock<std::mutex> alone(busy, std::try_to_lock);
        if (most < 2 || n < 2 || n > MAX_PIECES || !alone.owns_lock()) {
            for (int64_t i = 0; i < n; ++i) what(with, i, 0);
            return;
        }
        most = std::min({most, n, MAX_THREADS});
        for (; threads < most; ++threads)
            std::thread([this, thread = threads] { serve(thread); }).detach();
        body = what, context = with, done = 0, most_threads = most;
        for (int64_t t = 0; t < most; ++t) shares[t].deal(most, n * t / most, n * (t + 1) / most);
        ++loop;
        if (sleeping) {
            std::lock_guard<std::mutex> lock(mutex);
            wake.notify_all();
        }
        work(0, most);
        for (int spins = 0; done.load(std::memory_order_acquire) < n; ++spins)
            if (spins < 4096)
                TK_PAUSE();
            else
                std::this_thread::yield();
    }
};

// A function that runs a loop on threads: those of the pool, or another library's.
using Run = void (*)(int64_t most, int64_t n, Pool::Body, void* context);
inline void run_in_pool(int64_t most, int64_t n, Pool::Body body, void* context) {
    Pool::instance().run(most, n, body, context);
}

// Call body(thread, first, last) for ranges that cover 0 .. n - 1, a few for each thread.
// If one of them gets no memory, std::bad_alloc is thrown here, after the others have ended.
template <class Body> void in_pieces(Run run, int64_t threads, int64_t n, Body body) {
    struct Loop {
        Body& body;
        int64_t n, pieces;
        std::atomic<bool> lacks_memory{false};
    } loop{body, n, n < 4 * threads ? n : threads == 1 ? 1 : 4 * threads};
    const auto piece = [](void* context, int64_t i, int64_t thread) {
        Loop& l = *static_cast<Loop*>(context);
        try {
            l.body(thread, l.n * i / l.pieces, l.n * (i + 1) / l.pieces);
        } catch (const std::bad_alloc&) {
            l.lacks_memory = true;
        }
    };
    run(threads, loop.pieces, piece, &loop);
    if (loop.lacks_memory) throw std::bad_alloc();
}

}  // namespace teleport
