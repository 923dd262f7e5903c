"""The simulator of ``rpcnet sim``: the state machines of many nodes in virtual time, without tasks and sockets."""
