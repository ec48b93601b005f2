"""An environment value that is hard to quote for a shell."""

AWKWARD = ' it\'s "$HOME" `pwd` $1 \\n * ; a=b café\n\nlast\n'
