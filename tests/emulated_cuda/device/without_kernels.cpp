// Loads libtorch_cuda.so without registering its kernels, which would take precedence over those of
// operators.py. The linker looks for that library's symbols here first, since this one loads it.
#include <torch/library.h>

torch::Library& torch::Library::_impl(const char*, CppFunction&&, _RegisterOrVerify) & {
  return *this;
}
