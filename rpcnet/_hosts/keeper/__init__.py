"""The program that runs at the far end of a host's command.

Its source is sent to the host, where rpcnet may be missing. So these modules import only the standard library and, with
relative imports, each other. Only the agent of ``mirror=`` comes from the host's rpcnet, once that is there.
"""
