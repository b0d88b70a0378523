// Linked into every program of the tsan preset that uses libtorch. The OpenMP runtime is not
// instrumented, so TSan cannot see that a parallel region begins after what its caller did before
// and ends before what it does next. This wraps the runtime's entry point to tell it.
#include <dlfcn.h>

// NOLINTBEGIN(*-reserved-identifier,*-dcl37-c,*-dcl51-cpp,*-identifier-naming): others' names.
extern "C" {

void __tsan_acquire(void* address);
void __tsan_release(void* address);

void GOMP_parallel(void (*body)(void*), void* data, unsigned threads, unsigned flags) {
  static const auto start =
      reinterpret_cast<decltype(&GOMP_parallel)>(::dlsym(RTLD_NEXT, "GOMP_parallel"));
  // With one address for both, a thread that begins late would seem to follow one that has ended.
  struct Region {
    void (*body)(void*);
    void* data;
    char fork = 0, join = 0;
  } region{body, data};
  const auto run = [](void* shared) {
    auto& own = *static_cast<Region*>(shared);
    __tsan_acquire(&own.fork);
    own.body(own.data);
    __tsan_release(&own.join);
  };
  __tsan_release(&region.fork);
  start(run, &region, threads, flags);
  __tsan_acquire(&region.join);
}

}  // extern "C"
// NOLINTEND(*-reserved-identifier,*-dcl37-c,*-dcl51-cpp,*-identifier-naming)
