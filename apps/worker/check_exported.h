#pragma once

#include <string>

namespace teson::apps {

/// `teson-worker check-exported CONFIG FOLDER [TRIED]`, for Python's export/verify.py. Returns
/// the exit status, which is 3 if the exported model in FOLDER does not compile.
///
/// It then runs the one in TRIED once (engine::run_exported). Numbers are binary, in this order:
/// - standard input, int64: the input's number of dimensions, its sizes and its elements; then for
///   each replaced parameter its index, its number of elements and, in fp32, its values;
/// - standard output: loss and count in float64, then the gradients in fp32.
int run_check_exported(const std::string& config_text, const std::string& folder,
                       const std::string& tried);

}  // namespace teson::apps
