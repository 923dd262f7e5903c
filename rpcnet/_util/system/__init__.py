"""What rpcnet needs from the operating system: files, mapped memory, processors, signals and the terminal."""
