"""The shop of ``boutique.py``: nine services and a frontend, with rpcnet and with gRPC.

The pattern of its calls follows Google's Online Boutique, https://github.com/GoogleCloudPlatform/microservices-demo.
The code and the data are our own.

The rules of this package:

* The services and the pages are written once, as coroutines that get a function for their calls. With plain handlers,
  that function blocks, so the coroutines never suspend and need no event loop.
* The start and the memory of the servers are measured. So a server imports only its own library, and the modules that
  both libraries share import only the standard library.
"""
