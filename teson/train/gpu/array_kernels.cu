// The kernels of ArrayKernels. They follow cuda/prelude.cu, and assume no alignment.

constexpr int threads = 256;

// Each line rounds as the loop of adamw_update does.
extern "C" __global__ void __launch_bounds__(threads)
    adamw(float* __restrict__ weights, const float* __restrict__ gradients, float* __restrict__ m,
          float* __restrict__ v, long count, float scale, float beta1, float beta2, float epsilon,
          float root_correction, float keep, float step_size) {
  const long i = static_cast<long>(blockIdx.x) * threads + threadIdx.x;
  if (i >= count) return;
  const float gradient = load(gradients + i) * scale, weight = load(weights + i);
  const float first = load(m + i) + (1.0F - beta1) * (gradient - load(m + i));
  const float second = beta2 * load(v + i) + (1.0F - beta2) * (gradient * gradient);
  store(m + i, first);
  store(v + i, second);
  store(weights + i,
        weight * keep - step_size * (first / (sqrtf(second) / root_correction + epsilon)));
}

struct Sum {
  float* own;
  const float* others;
  long count, stride;
};
struct Sums {
  Sum at[64];
};

// A missing term is -0, whose addition changes no bit. So eight loads need no branch between them.
template <int Leaves>
TESON_KERNEL_FUNCTION float subtree(Sum sum, long i, int first, int terms) {
  if ((Leaves == 1 || Leaves >= 8) && first >= terms) return -0.0F;
  if constexpr (Leaves == 1) {
    return load(first == 0 ? sum.own + i : sum.others + (first - 1) * sum.stride + i);
  } else {
    return subtree<Leaves / 2>(sum, i, first, terms) +
           subtree<Leaves / 2>(sum, i, first + Leaves / 2, terms);
  }
}

extern "C" __global__ void __launch_bounds__(threads)
    sum_in_order(Sums sums, unsigned blocks_per_sum, int terms) {
  const Sum sum = sums.at[blockIdx.x / blocks_per_sum];
  const long i = static_cast<long>(blockIdx.x % blocks_per_sum) * threads + threadIdx.x;
  if (i < sum.count) store(sum.own + i, subtree<64>(sum, i, 0, terms));
}

// A block of threads reduces one piece.
struct Piece {
  const float* data;
  long count;
};

extern "C" __global__ void __launch_bounds__(threads)
    square_sums(const Piece* __restrict__ pieces, double* __restrict__ sums) {
  __shared__ double partial[threads];
  const Piece piece = load(pieces + blockIdx.x);
  double sum = 0;
#pragma unroll 8
  for (long i = threadIdx.x; i < piece.count; i += threads) {
    const double element = load(piece.data + i);
    sum += element * element;
  }
  partial[threadIdx.x] = sum;
  __syncthreads();
  if (threadIdx.x == 0) store(sums + blockIdx.x, fold<false>(partial, threads));
}

// The hash that digest_keys describes. `keys` are those of the words, then of their upper halves.
extern "C" __global__ void __launch_bounds__(threads)
    digest(const Piece* __restrict__ pieces, unsigned long* __restrict__ digests,
           const unsigned long* __restrict__ keys, long words_max) {
  __shared__ unsigned long partial[threads];
  const Piece piece = load(pieces + blockIdx.x);
  unsigned long sum = 0;
#pragma unroll 4
  for (long i = threadIdx.x; 2 * i < piece.count; i += threads) {
    const unsigned long lower = same_bits<unsigned>(load(piece.data + 2 * i));
    const unsigned long upper =
        2 * i + 1 < piece.count ? same_bits<int>(load(piece.data + 2 * i + 1)) : 0;
    sum += (upper << 32 | lower) * load(keys + i) + upper * load(keys + words_max + i);
  }
  partial[threadIdx.x] = sum;
  __syncthreads();
  if (threadIdx.x == 0) store(digests + blockIdx.x, fold<false>(partial, threads));
}
