"""How the functions, classes and globals of the script get into a worker, and how long they last there."""
