"""What a user wants to know without having asked: a line of the log that is seen."""

import logging


def notice(log: logging.Logger, message: str, *args: object) -> None:
    """Logs a line that is no warning; where the program has not set up logging, which then hides it, it goes to standard error.

    Call it on rank 0 only.
    """
    if log.hasHandlers() or logging.lastResort is None:
        log.info(message, *args)
    else:
        logging.lastResort.handle(log.makeRecord(log.name, logging.INFO, __file__, 0, message, args, None))
