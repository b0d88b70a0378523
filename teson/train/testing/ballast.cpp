#include "teson/train/testing/ballast.h"

#include <algorithm>
#include <cstddef>

namespace teson::train::test {

void add_ballast_gradient(std::span<float> gradient, const float* weights,
                          std::span<const float> terms) {
  if (terms.empty()) return;
  for (std::size_t first = 0; first < gradient.size(); first += terms.size()) {
    const std::size_t count = std::min(terms.size(), gradient.size() - first);
    for (std::size_t i = 0; i < count; ++i)
      gradient[first + i] += terms[i] + 1e-4F * weights[first + i];
  }
}

}  // namespace teson::train::test
