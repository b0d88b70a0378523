#pragma once

// The host compiles this header, and its text also begins the source of every GPU kernel. It uses
// only operations that IEEE 754 rounds correctly, so both get the same bits.

#ifndef TESON_KERNEL_FUNCTION
#include <cmath>
#define TESON_KERNEL_FUNCTION inline
#endif

namespace teson::cuda {

/// A sum across threads has two levels: each of this many threads folds a strided share of the
/// partial sums, and then their results are folded.
constexpr int fold_lanes = 16;

template <typename To, typename From>
TESON_KERNEL_FUNCTION To same_bits(From value) {
  return __builtin_bit_cast(To, value);
}

/// To the nearest, ties to even. A NaN stays one.
TESON_KERNEL_FUNCTION float round_to_bf16(float value) {
  const auto bits = same_bits<unsigned>(value);
  const unsigned rounded = (bits + 0x7FFFU + (bits >> 16U & 1U)) & 0xFFFF0000U;
  return same_bits<float>(value == value ? rounded : 0x7FC00000U);
}

/// A bf16 number is stored as its bits. `narrow` expects one that is already rounded.
TESON_KERNEL_FUNCTION float widen(unsigned short bits) {
  return same_bits<float>(static_cast<unsigned>(bits) << 16U);
}
TESON_KERNEL_FUNCTION unsigned short narrow(float value) {
  return static_cast<unsigned short>(same_bits<unsigned>(value) >> 16U);
}

/// The algorithm of the CPU's regions (internal/vector.h), with every fused multiply-add explicit.
TESON_KERNEL_FUNCTION float exponential(float x) {
  const float bounded = x > 89.0F ? 89.0F : x;
  const float shifted = fmaf(bounded, 1.44269504F, 12582912.0F), n = shifted - 12582912.0F;
  const float r = fmaf(n, 2.12194440e-4F, fmaf(n, -0.693359375F, bounded));
  const float high = fmaf(fmaf(fmaf(1.0F / 5040, r, 1.0F / 720), r, 1.0F / 120), r, 1.0F / 24);
  const float sum = fmaf(fmaf(fmaf(fmaf(high, r, 1.0F / 6), r, 0.5F), r, 1.0F), r, 1.0F);
  const auto half_power =
      same_bits<float>((same_bits<unsigned>(shifted) - (0x4B400000U - 126)) << 23U);
  return x < -86.6F ? 0.0F : (sum + sum) * half_power;
}

/// With x = m · 2ⁿ and m within a factor √2 of 1, ln m = 2 artanh((m - 1) / (m + 1)). The series
/// is summed in double, since regions need one logarithm per row.
TESON_KERNEL_FUNCTION float logarithm(float x) {
  const auto infinity = same_bits<float>(0x7F800000U);
  if (x == 0) return -infinity;
  if (!(x > 0 && x < infinity)) return x > 0 ? x : same_bits<float>(0x7FC00000U);
  const auto bits = same_bits<long>(static_cast<double>(x));
  const long n = (bits - 0x3FE6A09E667F3BCDL) >> 52;
  const auto m = same_bits<double>(bits - n * (1L << 52));
  const double s = (m - 1) / (m + 1), q = s * s;
  const double series = 1 + q * (1.0 / 3 + q * (1.0 / 5 + q * (1.0 / 7 + q * (1.0 / 9 + q / 11))));
  return static_cast<float>(static_cast<double>(n) * 0.6931471805599453 + 2 * s * series);
}

TESON_KERNEL_FUNCTION float sigmoid(float x) {
  return 1.0F / (1.0F + exponential(-x));
}

/// Joins `count` values that lie `stride` apart, from the first to the last.
template <bool IsMax, typename Number>
TESON_KERNEL_FUNCTION Number fold(const Number* values, int count, int stride = 1) {
  Number total = *values;
  for (int i = 1; i < count; ++i) {
    values += stride;
    total = IsMax ? (total > *values ? total : *values) : total + *values;
  }
  return total;
}

}  // namespace teson::cuda
