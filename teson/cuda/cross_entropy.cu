// The kernels of CrossEntropy. They follow prelude.cu. A block of threads takes one row.

constexpr int threads = 512;

struct Logits {
  const bf16* values;
  const long* targets;
  float *maxima, *log_sums;
  long rows, columns, ignored;
};

// The sum of exp(logit - maximum). The maximum starts finite, since a logit may be -infinity.
struct ExponentialSum {
  float maximum, sum;
};

TESON_KERNEL_FUNCTION ExponentialSum with_maximum(ExponentialSum part, float maximum) {
  return {maximum, part.sum * exponential(part.maximum - maximum)};
}

TESON_KERNEL_FUNCTION ExponentialSum join(const ExponentialSum* parts, int count, int stride) {
  float maximum = parts->maximum, sum = 0;
  for (int i = 1; i < count; ++i)
    maximum = parts[i * stride].maximum > maximum ? parts[i * stride].maximum : maximum;
  for (int i = 0; i < count; ++i)
    sum += with_maximum(parts[i * stride], maximum).sum;
  return {maximum, sum};
}

// One sweep finds both numbers (Milakov and Gimelshein, 2018).
template <int Width>
TESON_KERNEL_FUNCTION ExponentialSum sum_of_thread(const bf16* row, int columns) {
  ExponentialSum own{same_bits<float>(0xFF7FFFFFU), 0};
#pragma unroll 4
  for (int column = threadIdx.x * Width; column < columns; column += threads * Width) {
    const auto pack = load(reinterpret_cast<const Pack<bf16, Width>*>(row + column));
    float maximum = own.maximum;
    for (const bf16 logit : pack.at)
      maximum = widen(logit) > maximum ? widen(logit) : maximum;
    own = with_maximum(own, maximum);
    for (const bf16 logit : pack.at)
      own.sum += exponential(widen(logit) - maximum);
  }
  return own;
}

extern "C" __global__ void __launch_bounds__(threads) token_losses(Logits logits, float* losses) {
  __shared__ ExponentialSum partial[threads], shares[fold_lanes];
  const long row = blockIdx.x, target = load(logits.targets + row);
  const bf16* const values = logits.values + row * logits.columns;
  const bool target_is_a_class_or_ignored =
      (target >= 0 && target < logits.columns) || target == logits.ignored;
  REQUIRE(target_is_a_class_or_ignored);
  partial[threadIdx.x] = logits.columns % 8 == 0 ? sum_of_thread<8>(values, logits.columns)
                                                 : sum_of_thread<1>(values, logits.columns);
  __syncthreads();
  if (threadIdx.x < fold_lanes)
    shares[threadIdx.x] = join(partial + threadIdx.x, threads / fold_lanes, fold_lanes);
  __syncthreads();
  if (threadIdx.x == 0) {
    const ExponentialSum all = join(shares, fold_lanes, 1);
    const float log_sum = logarithm(all.sum);
    store(logits.maxima + row, all.maximum);
    store(logits.log_sums + row, log_sum);
    store(losses + row,
          target == logits.ignored ? 0.0F : log_sum - (widen(load(values + target)) - all.maximum));
  }
}

template <int Width>
TESON_KERNEL_FUNCTION void write_gradient(Logits logits, float scale, bf16* __restrict__ gradient) {
  const long row = blockIdx.x, first = row * logits.columns;
  const int columns = logits.columns, target = load(logits.targets + row);
  const float maximum = load(logits.maxima + row), log_sum = load(logits.log_sums + row);
  const bf16* __restrict__ const values = logits.values + first;
#pragma unroll 4
  for (int column = threadIdx.x * Width; column < columns; column += threads * Width) {
    auto pack = load(reinterpret_cast<const Pack<bf16, Width>*>(values + column));
    for (int j = 0; j < Width; ++j) {
      const float probability = exponential(widen(pack.at[j]) - maximum - log_sum);
      pack.at[j] =
          narrow(round_to_bf16(fmaf(probability, scale, column + j == target ? -scale : 0)));
    }
    store_pack<true>(gradient + first + column, pack);
  }
}

extern "C" __global__ void __launch_bounds__(threads)
    logit_gradients(Logits logits, const float* scales, bf16* gradient) {
  const bool is_ignored = load(logits.targets + blockIdx.x) == logits.ignored;
  const float scale = is_ignored ? 0.0F : load(scales + blockIdx.x);
  if (logits.columns % 8 == 0) {
    write_gradient<8>(logits, scale, gradient);
  } else {
    write_gradient<1>(logits, scale, gradient);
  }
}
