"""The arguments of a host's command may have a credential."""

import pytest

from rpcnet import ConfigError
from rpcnet._hosts.launcher import with_remedy
from rpcnet.ext.sync import Host


def test_errors_show_no_argument_of_a_command():
    assert "`kubectl ... python3 -V`" in with_remedy(Host("a", command=["kubectl", "--token=abc"]), "has failed", "")
    with pytest.raises(ConfigError, match=r"command=\.\.\.\): must be a list"):
        Host("a", command="kubectl --token=abc")
