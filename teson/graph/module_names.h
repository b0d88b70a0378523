#pragma once

#include <algorithm>
#include <cstddef>
#include <string>
#include <string_view>

namespace teson::graph {

/// "a.b" of "a.b.weight".
inline std::string module_of(std::string_view parameter) {
  const std::size_t dot = parameter.rfind('.');
  return std::string(dot == std::string_view::npos ? "" : parameter.substr(0, dot));
}

/// The innermost module that holds both: "a" of "a.b" and "a.c".
inline std::string common_module(std::string_view a, std::string_view b) {
  std::size_t end = 0;
  for (std::size_t i = 0; i <= std::min(a.size(), b.size()); ++i) {
    const bool a_ends = i == a.size() || a[i] == '.', b_ends = i == b.size() || b[i] == '.';
    if (a_ends && b_ends) end = i;
    if (i == a.size() || i == b.size() || a[i] != b[i]) break;
  }
  return std::string(a.substr(0, end));
}

}  // namespace teson::graph
