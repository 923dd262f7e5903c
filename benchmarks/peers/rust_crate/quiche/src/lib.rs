//! Takes the place of a dependency that `rpcnet` 0.1.0 declares and does not use. It would build BoringSSL.
