"""Registers the commands."""

import typer

from tfdist.cli.check import check
from tfdist.cli.member.command import member
from tfdist.cli.plan import plan
from tfdist.cli.run import run
from tfdist.cli.selftest.command import selftest
from tfdist.cli.verify.command import verify

# Rich's table truncates long options at 80 columns.
app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
    help="Tools for distributed training with tfdist.",
)
app.command(short_help="Test the installation and the network.")(check)
# Arguments after the script are the script's; `-m module` works as in Python.
_TAKES_SCRIPT = {"allow_interspersed_args": False, "ignore_unknown_options": True}
app.command(context_settings=_TAKES_SCRIPT, short_help="Start a script on several processes.")(run)
app.command(
    context_settings=_TAKES_SCRIPT, short_help="Train elastically without a central launcher."
)(member)
app.command(short_help="Predict step time and memory, and recommend settings.")(plan)
app.command(short_help="Verify training results on your devices.")(selftest)
app.command(context_settings=_TAKES_SCRIPT, short_help="Compare your script with plain Keras.")(
    verify
)
