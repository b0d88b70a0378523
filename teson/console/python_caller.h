#pragma once

#include <string>
#include <string_view>

namespace teson::console {

/// The Python package sets this to a file when it starts the program for one of its functions.
inline constexpr const char* python_error_variable = "TESON_PYTHON_ERROR_FILE";

/// For a Python caller, the flags of `teson train` become the keywords of teson.train, except in a
/// `quoted command`: "--start-anew" is "start_anew=True". For others the text stays as it is.
std::string in_callers_terms(std::string_view text);

/// Leaves the error that ends the program where a Python caller finds it, if there is one.
void leave_for_caller(std::string_view error);

}  // namespace teson::console
