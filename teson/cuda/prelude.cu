// What all kernels share. It follows arithmetic.h, and is valid CUDA and HIP without any header.
// Kernels use neither atomics nor warp intrinsics, so their bits do not depend on the GPU.

using namespace teson::cuda;
using bf16 = unsigned short;

// Every access to global memory goes through this, so that the test device can follow it.
#ifndef GLOBAL
#define GLOBAL(pointer) (pointer)
#endif

#ifdef __HIP__
constexpr bool is_hip = true;
#define REQUIRE(condition) \
  if (!(condition)) __builtin_trap()
#else
constexpr bool is_hip = false;
#define REQUIRE(condition) assert(condition)
#endif

template <typename T>
TESON_KERNEL_FUNCTION T load(const T* from) {
  return *GLOBAL(from);
}

template <typename T>
TESON_KERNEL_FUNCTION void store(T* to, const T& value) {
  *GLOBAL(to) = value;
}

// Neighbouring columns, which move in accesses of up to 128 bits if they are aligned.
template <typename T, int Width>
struct alignas(sizeof(T) * Width < 16 ? sizeof(T) * Width : 16) Pack {
  T at[Width];
};

// The column that a rotation by `Shift` moves to `column`.
template <int Columns, int Shift>
TESON_KERNEL_FUNCTION int unrolled(int column) {
  return Shift > 0 && column < Shift ? column - Shift + Columns : column - Shift;
}

template <int Width, bool IsAligned, int Columns, int Shift, typename T>
TESON_KERNEL_FUNCTION Pack<T, Width> load_pack(const T* row, int column) {
  if (IsAligned)
    return load(reinterpret_cast<const Pack<T, Width>*>(row + unrolled<Columns, Shift>(column)));
  Pack<T, Width> pack;
  for (int j = 0; j < Width; ++j)
    pack.at[j] = load(row + unrolled<Columns, Shift>(column + j));
  return pack;
}

template <bool IsAligned, typename T, int Width>
TESON_KERNEL_FUNCTION void store_pack(T* to, const Pack<T, Width>& pack) {
  if (IsAligned) return store(reinterpret_cast<Pack<T, Width>*>(to), pack);
  for (int j = 0; j < Width; ++j)
    store(to + j, pack.at[j]);
}

// Finishes a region's column sum from the partial sums of its chunks, which lie `stride` apart.
// A block has fold_lanes threads for each of fold_lanes columns.
extern "C" __global__ void __launch_bounds__(256)
    join_chunks(const float* __restrict__ parts, long chunks, long stride, long columns,
                float* __restrict__ to, int adds) {
  __shared__ float shares[fold_lanes * fold_lanes];
  const long column = static_cast<long>(blockIdx.x) * fold_lanes + threadIdx.x % fold_lanes;
  float share = 0;
#pragma unroll 8
  for (long chunk = threadIdx.x / fold_lanes; column < columns && chunk < chunks;
       chunk += fold_lanes)
    share += load(parts + chunk * stride + column);
  shares[threadIdx.x] = share;
  __syncthreads();
  if (threadIdx.x < fold_lanes && column < columns) {
    const float total = fold<false>(shares + threadIdx.x, fold_lanes, fold_lanes);
    store(to + column, adds ? load(to + column) + total : total);
  }
}
