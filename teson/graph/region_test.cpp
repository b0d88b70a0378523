#include "teson/graph/region.h"

#include <functional>
#include <vector>

#include <ATen/ATen.h>
#include <ATen/Parallel.h>
#include <gtest/gtest.h>

#include "teson/graph/gpu/gpu_region.h"
#include "teson/graph/test_loops.h"

namespace teson::graph {
namespace {

using Variable = RegionBuilder::Variable;

Value value_of(const at::Tensor& tensor) {
  return {.sizes = tensor.sizes().vec(),
          .strides = tensor.strides().vec(),
          .dtype = tensor.scalar_type()};
}

// Null stands for the arithmetic of GPUs.
std::vector<const Loops*> region_loops() {
  std::vector<const Loops*> all = loops_here();
  all.push_back(nullptr);
  return all;
}

// A region on tensors, run at once. Results begin as NaN.
class OneRegion {
 public:
  OneRegion(const Loops* loops, std::int64_t rows, std::int64_t columns)
      : loops_(loops), builder_(rows, columns) {}

  Variable input(const at::Tensor& tensor, at::IntArrayRef shape) {
    arguments_.push_back(tensor.data_ptr());
    keep_.push_back(tensor);
    return builder_.input(value_of(tensor), shape);
  }
  void output(Variable variable, const at::Tensor& to) {
    to.fill_(NAN);
    results_.push_back(to.data_ptr());
    builder_.output(variable, value_of(to));
  }
  void add_to(Variable sum, const at::Tensor& gradient) {
    gradients_.push_back(gradient.data_ptr());
    builder_.add_to(sum);
  }
  RegionBuilder& operator*() { return builder_; }
  RegionBuilder* operator->() { return &builder_; }

  void now() {
    gpu::GpuRegion for_gpu(builder_.description(), "region");
    const std::int64_t floats = loops_ != nullptr ? builder_.scratch() : for_gpu.scratch();
    const at::Tensor scratch = at::full({floats + 1}, NAN);
    if (floats > 0) results_.push_back(scratch.data_ptr());
    results_.insert(results_.end(), gradients_.begin(), gradients_.end());
    if (loops_ == nullptr) return for_gpu.run(arguments_, results_);
    builder_.build(*loops_, "region")->run(arguments_, results_);
  }

 private:
  const Loops* loops_;
  RegionBuilder builder_;
  std::vector<const void*> arguments_;
  std::vector<void*> results_, gradients_;
  std::vector<at::Tensor> keep_;
};

double error_of(const at::Tensor& found, const at::Tensor& expected) {
  EXPECT_EQ(found.sizes(), expected.sizes());
  const at::Tensor exact = expected.to(at::kDouble);
  return ((found.to(at::kDouble) - exact).norm() / (exact.norm() + 1e-30)).item<double>();
}

// Each operation on full arrays, on one number a row and on a constant, for widths around those of
// vectors, beside libtorch in float64.
TEST(Region, operations_agree_with_float64) {
  for (const Loops* loops : region_loops()) {
    using Exact =
        std::function<at::Tensor(const at::Tensor&, const at::Tensor&, const at::Tensor&)>;
    struct Case {
      const char* name;
      Operation operation;
      int operands;
      Exact exact;
    };
    const std::vector<Case> cases = {
        {"add", Operation::add, 2, [](auto& a, auto& b, auto&) { return a + b; }},
        {"subtract", Operation::subtract, 2, [](auto& a, auto& b, auto&) { return a - b; }},
        {"multiply", Operation::multiply, 2, [](auto& a, auto& b, auto&) { return a * b; }},
        {"divide", Operation::divide, 2, [](auto& a, auto& b, auto&) { return a / b; }},
        {"multiply_add", Operation::multiply_add, 3,
         [](auto& a, auto& b, auto& c) { return a + b * c; }},
        {"equal", Operation::equal, 2, [](auto& a, auto& b, auto&) { return at::eq(a, b); }},
        {"select", Operation::select, 3,
         [](auto& a, auto& b, auto& c) { return at::where(a != 0, b, c); }},
        {"square_root", Operation::square_root, 1, [](auto& a, auto&, auto&) { return a.sqrt(); }},
        {"exponential", Operation::exponential, 1, [](auto& a, auto&, auto&) { return a.exp(); }},
        {"logarithm", Operation::logarithm, 1, [](auto& a, auto&, auto&) { return a.log(); }},
        {"sigmoid", Operation::sigmoid, 1, [](auto& a, auto&, auto&) { return a.sigmoid(); }},
    };
    at::manual_seed(3);
    for (const std::int64_t columns : {1, 7, 16, 33, 256, 4096}) {
      const std::int64_t rows = 77;
      const std::vector<std::int64_t> shape = {7, 11, columns};
      const at::Tensor full = at::rand(shape) * 4 + 0.1, other = at::rand(shape) + 0.5;
      const at::Tensor single = at::rand({7, 11, 1}) * 2, constant = at::full({}, 0.75);
      full.view(-1)[0] = 0.75F;  // for `equal`
      const at::Tensor arrays[] = {full, single, constant, other};
      for (const Case& test : cases) {
        for (int i = 0; i < 4; ++i) {
          const at::Tensor &a = arrays[i], &b = arrays[(i + 1) % 4], &c = arrays[(i + 3) % 4];
          OneRegion run(loops, rows, columns);
          const Variable x = run.input(a, shape), y = run.input(b, shape), z = run.input(c, shape);
          const Variable result = test.operands == 1   ? run->apply(test.operation, {x})
                                  : test.operands == 2 ? run->apply(test.operation, {x, y})
                                                       : run->apply(test.operation, {x, y, z});
          const at::Tensor exact =
              test.exact(a.to(at::kDouble), b.to(at::kDouble), c.to(at::kDouble));
          // A constant result is written for each row.
          const bool row = exact.dim() == 0;
          const at::Tensor found = at::empty(row ? at::IntArrayRef{7, 11, 1} : exact.sizes());
          run.output(result, found);
          run.now();
          EXPECT_LT(error_of(found, row ? exact.expand({7, 11, 1}) : exact), 2e-7)
              << test.name << " " << columns << " " << i;
        }
      }
    }
  }
}

TEST(Region, exponentials_are_exact_to_an_ulp_and_keep_infinities_and_nan) {
  for (const Loops* loops : region_loops()) {
    const at::Tensor x = at::linspace(-86.5, 88.7, 100'000, at::kDouble).to(at::kFloat);
    const at::Tensor found = at::empty_like(x);
    OneRegion run(loops, 100, 1000);
    const Variable input = run.input(x.view({100, 1000}), at::IntArrayRef{100, 1000});
    run.output(run->apply(Operation::exponential, {input}), found.view({100, 1000}));
    run.now();
    const at::Tensor exact = x.to(at::kDouble).exp();
    EXPECT_LT((found.to(at::kDouble) / exact - 1).abs().max().item<double>(), 2e-7);

    const at::Tensor edges = at::tensor({-INFINITY, -1e30F, -88.0F, 89.0F, 1e30F, INFINITY, NAN});
    const at::Tensor results = at::empty({1, 7});
    OneRegion at_edges(loops, 1, 7);
    const Variable edge = at_edges.input(edges, at::IntArrayRef{1, 7});
    at_edges.output(at_edges->apply(Operation::exponential, {edge}), results);
    at_edges.now();
    const at::Tensor expected = at::tensor({0.0F, 0.0F, 0.0F, INFINITY, INFINITY, INFINITY, NAN});
    EXPECT_TRUE(at::allclose(results[0], expected, 0, 0, /*equal_nan=*/true)) << results;
  }
}

TEST(Region, logarithms_are_exact_to_an_ulp_for_all_magnitudes) {
  for (const Loops* loops : region_loops()) {
    const at::Tensor edges = at::tensor({0.0F, 1.0F, -1.0F, INFINITY, NAN});
    const at::Tensor x = at::cat({edges, at::linspace(-103, 88, 9995).exp()}).view({10, 1000});
    const at::Tensor found = at::empty_like(x);
    OneRegion run(loops, 10, 1000);
    run.output(run->apply(Operation::logarithm, {run.input(x, x.sizes())}), found);
    run.now();
    EXPECT_TRUE(at::allclose(found.to(at::kDouble), x.to(at::kDouble).log(), 2e-7, 0, true));
  }
}

TEST(Region, sums_of_rows_and_columns_agree_with_float64) {
  for (const Loops* loops : region_loops()) {
    at::manual_seed(4);
    for (const std::int64_t columns : {1, 5, 64, 300, 5000}) {
      for (const std::int64_t rows : {1, 3, 1000}) {
        const at::Tensor x = at::rand({rows, columns}), gradient = at::randn({columns});
        const at::Tensor exact = x.to(at::kDouble), before = gradient.clone();
        const at::Tensor sums = at::empty({rows, 1}), largest = at::empty({rows, 1}),
                         columns_found = at::empty({columns}), total = at::empty({});
        OneRegion run(loops, rows, columns);
        const Variable input = run.input(x, x.sizes());
        const Variable row_sum = run->apply(Operation::row_sum, {input});
        const Variable column_sum = run->apply(Operation::column_sum, {input});
        run.output(row_sum, sums);
        run.output(run->apply(Operation::row_max, {input}), largest);
        run.output(column_sum, columns_found);
        run.output(run->apply(Operation::column_sum, {row_sum}), total);
        run.add_to(column_sum, gradient);
        run.now();
        EXPECT_LT(error_of(sums, exact.sum(1, true)), 1e-6);
        EXPECT_EQ(error_of(largest, exact.amax(1, true)), 0);
        EXPECT_LT(error_of(columns_found, exact.sum(0)), 1e-6);
        EXPECT_LT(error_of(total, exact.sum()), 1e-6);
        EXPECT_LT(error_of(gradient, before + exact.sum(0)), 1e-6);
      }
    }
  }
}

// As in a softmax over a large vocabulary: each small term alone is lost beside the first.
TEST(Region, a_long_row_keeps_its_small_terms) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  constexpr std::int64_t columns = 1 << 17;
  const at::Tensor x = at::full({1, columns}, 5e-8F), sum = at::empty({1, 1});
  x[0][0] = 1;
  for (const Loops* loops : loops_here()) {
    OneRegion run(loops, 1, columns);
    run.output(run->apply(Operation::row_sum, {run.input(x, x.sizes())}), sum);
    run.now();
    EXPECT_NEAR(sum.item<double>(), 1 + 5e-8 * (columns - 1), 1e-5);
  }
}

// Rotation of heads that lie side by side in a wider array, as the rotary embedding does it.
TEST(Region, reads_slices_and_repeats_what_has_fewer_dimensions) {
  for (const Loops* loops : region_loops()) {
    at::manual_seed(5);
    const at::Tensor wide = at::randn({2, 9, 3, 24}), cosine = at::randn({9, 1, 10});
    const at::Tensor x = wide.narrow(3, 6, 10);
    const at::Tensor to = at::zeros({2, 3, 9, 10}).transpose(1, 2);
    OneRegion run(loops, 2 * 9 * 3, 10);
    const Variable input = run.input(x, x.sizes());
    const Variable rolled = run->apply(Operation::roll, {input}, 4);
    run.output(run->apply(Operation::multiply, {rolled, run.input(cosine, x.sizes())}), to);
    run.now();
    EXPECT_TRUE(at::equal(to, x.roll(4, -1) * cosine));
  }
}

TEST(Region, picks_and_places_by_column) {
  for (const Loops* loops : region_loops()) {
    const at::Tensor x = at::randn({5, 40}), which = at::tensor({0L, 39L, -100L, 17L, -100L});
    const at::Tensor picked = at::empty({5}), placed = at::empty({5, 40});
    OneRegion run(loops, 5, 40);
    const Variable column = run.input(which.unsqueeze(1), at::IntArrayRef{5, 1});
    const Variable value = run->apply(Operation::pick, {run.input(x, x.sizes()), column}, -100);
    run.output(value, picked.unsqueeze(1));
    run.output(run->apply(Operation::place, {value, column}), placed);
    run.now();
    at::Tensor expected = at::zeros({5, 40});
    for (const int row : {0, 1, 3}) {
      const std::int64_t place = which[row].item<std::int64_t>();
      EXPECT_EQ(picked[row].item<float>(), x[row][place].item<float>());
      expected[row][place] = x[row][place];
    }
    EXPECT_TRUE(at::equal(placed, expected));
  }
}

TEST(Region, bf16_is_rounded_as_libtorch_does) {
  for (const Loops* loops : region_loops()) {
    const at::Tensor x = at::randn({6, 100}).to(at::kBFloat16), y = at::randn({6, 100});
    y[0][0] = NAN;
    const at::Tensor found = at::empty({6, 100}, at::kBFloat16);
    OneRegion run(loops, 6, 100);
    const Variable sum =
        run->apply(Operation::add, {run.input(x, x.sizes()), run.input(y, y.sizes())});
    run.output(sum, found);
    const at::Tensor wide = at::empty({6, 100});
    run.output(run->apply(Operation::round_to_bf16, {sum}), wide);
    run.now();
    const at::Tensor expected = (x.to(at::kFloat) + y).to(at::kBFloat16);
    EXPECT_TRUE(at::allclose(found, expected, 0, 0, /*equal_nan=*/true));
    EXPECT_TRUE(at::allclose(wide, expected.to(at::kFloat), 0, 0, /*equal_nan=*/true));
  }
}

TEST(Region, bits_do_not_depend_on_the_number_of_threads) {
  for (const Loops* loops : region_loops()) {
    const at::Tensor x = at::randn({3000, 130});
    std::vector<at::Tensor> results;
    for (const int threads : {1, 2, 3}) {
      at::set_num_threads(threads);
      const at::Tensor sum = at::empty({130});
      OneRegion run(loops, 3000, 130);
      run.output(run->apply(Operation::column_sum, {run.input(x, x.sizes())}), sum);
      run.now();
      results.push_back(sum);
    }
    at::set_num_threads(1);
    EXPECT_TRUE(at::equal(results[0], results[1]) && at::equal(results[0], results[2]));
  }
}

}  // namespace
}  // namespace teson::graph
