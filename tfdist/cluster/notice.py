"""Informational log lines that are visible by default."""

import logging


def notice(log: logging.Logger, message: str, *args: object) -> None:
    """Logs at INFO level, or to standard error if logging is not configured.

    What all ranks know should be logged by rank 0 only.
    """
    if log.hasHandlers() or logging.lastResort is None:
        log.info(message, *args)
    else:
        logging.lastResort.handle(
            log.makeRecord(log.name, logging.INFO, __file__, 0, message, args, None)
        )
