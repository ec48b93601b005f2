"""What `cli/test_environ.py` shares with other tests."""

AWKWARD = ' it\'s "$HOME" `pwd` $1 \\n * ; a=b café\n\nlast\n'
