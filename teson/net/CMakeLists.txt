teson_folder(net DEPENDS teson_base OpenSSL::SSL OpenSSL::Crypto Boost::headers)
teson_unity_group(second address.cpp handshake_test.cpp payload_test.cpp)
