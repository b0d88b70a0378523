teson_folder(net DEPENDS teson_base OpenSSL::SSL OpenSSL::Crypto Boost::headers)
teson_unity_group(second address.cpp payload_test.cpp)
teson_unity_group(third handshake_test.cpp)
