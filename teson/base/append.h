#pragma once

#include <initializer_list>

namespace teson {

/// Copies the elements of `more` to the end of `to`: C++23's append_range. `more` is another
/// container, or a list in braces.
template <typename Container,
          typename Range = std::initializer_list<typename Container::value_type>>
void append(Container& to, const Range& more) {
  to.insert(to.end(), more.begin(), more.end());
}

}  // namespace teson
