"""Keeps the MLflow runs and models of all ranks but rank 0 out of the user's store.

They go to a temporary store, so that a script can read back its run or model on any rank.
Everything else, such as experiments and earlier runs, is read from the user's store.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import logging
import os
import random
import shutil
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterator
from typing import cast, TYPE_CHECKING

from tfdist._compat.patches import Patch, patch
from tfdist.cluster.notice import notice
from tfdist.integration.rank_zero import is_rank_zero, rank_zero_only

if TYPE_CHECKING:
    from mlflow.entities import Metric, Run
    from mlflow.store.tracking.abstract_store import AbstractStore

_log = logging.getLogger(__name__)
_ALLOW_FILE_STORE = "MLFLOW_ALLOW_FILE_STORE"
_METRICS_PER_BATCH = 1000  # MLflow's limit
_RUN_WRITES = (
    "delete_tag",
    "log_batch",
    "log_inputs",
    "log_metric",
    "log_outputs",
    "log_param",
    "record_logged_model",
    "set_tag",
)
_SYNCHRONOUS_FORMS = {
    "log_batch_async": "log_batch",
    "log_metric_async": "log_metric",
    "log_param_async": "log_param",
    "set_tag_async": "set_tag",
}
_REGISTRY_WRITES = ("copy_", "delete_", "rename_", "set_", "transition_", "update_")


@patch(
    "MLflow knows no ranks: each would record a run, and register a version of the model.",
    targets={
        "mlflow.tracking._tracking_service.registry.TrackingStoreRegistry": ["get_store"],
        "mlflow.tracking._model_registry.client.ModelRegistryClient": [
            "create_registered_model",
            "create_model_version",
        ],
        "mlflow.MlflowClient": ["*registered_model*", "*model_version*"],
    },
)
def patch_mlflow(patch: Patch) -> None:
    """Sends this rank's MLflow runs to a temporary store, and skips its model registry changes.

    It does nothing on rank 0.
    """
    if is_rank_zero():
        # Rank 0 keeps its rank for as long as it lives, so it never needs the patch.
        return
    stores = importlib.import_module("mlflow.tracking._tracking_service.registry")
    get_store = stores.TrackingStoreRegistry.get_store
    temporary = _TemporaryStore()

    @functools.wraps(get_store)
    def get_routed_store(*args: object, **kwargs: object) -> object:
        return _RoutedStore(get_store(*args, **kwargs), temporary)

    patch.set(stores.TrackingStoreRegistry, "get_store", get_routed_store)
    _patch_model_registry(patch, temporary)


class _TemporaryStore:
    """A file store that is deleted when the process exits.

    Attributes:
        ids: The ids of its runs and models.
        run_ids: The ids of its runs only.
        copies: Maps the id of a run here to the id of its copy in the user's store. A run is copied
            when this rank takes over from a lost rank 0.
    """

    def __init__(self) -> None:
        self.ids: set[str] = set()
        self.run_ids: set[str] = set()
        self.copies: dict[str, str] = {}
        self._experiment_ids = {"0"}

    @functools.cached_property
    def _files(self) -> object:
        from mlflow.store.tracking.file_store import FileStore

        folder = tempfile.mkdtemp(prefix="tfdist-mlflow-")
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        # MLflow's other stores need a database package, which mlflow-skinny lacks.
        previous = os.environ.get(_ALLOW_FILE_STORE)
        os.environ[_ALLOW_FILE_STORE] = "true"
        try:
            return FileStore(os.path.join(folder, "runs"))
        finally:
            if previous is None:
                del os.environ[_ALLOW_FILE_STORE]
            else:
                os.environ[_ALLOW_FILE_STORE] = previous

    def call(self, method: str, /, *args: object, **kwargs: object) -> object:
        """Calls a method of the file store."""
        return getattr(self._files, method)(*args, **kwargs)

    def create(self, method: str, /, experiment_id: object, **kwargs: object) -> object:
        """Creates a run or a model here, under the same experiment id as in the user's store."""
        experiment = str(experiment_id or "0")
        if experiment not in self._experiment_ids:
            self.call("_create_experiment_with_id", experiment, experiment, None, None)
            self._experiment_ids.add(experiment)
        created = getattr(self._files, method)(experiment_id=experiment, **kwargs)
        self.ids.add(created.info.run_id if method == "create_run" else created.model_id)
        if method == "create_run":
            self.run_ids.add(created.info.run_id)
        return created

    def is_named_in(self, *arguments: object) -> bool:
        """Returns whether any argument is the id of one of its runs or models."""
        return any(isinstance(argument, str) and argument in self.ids for argument in arguments)


class _RoutedStore:
    """Stands in for the user's store on a rank that did not start as rank 0."""

    def __init__(self, store: object, temporary: _TemporaryStore) -> None:
        self._store = store
        self._temporary = temporary

    def __getattr__(self, name: str) -> object:
        attribute = getattr(self._store, name)
        if not inspect.ismethod(attribute):
            return attribute
        return functools.partial(self._route, name)

    def _route(self, method: str, /, *args: object, **kwargs: object) -> object:
        if method in _SYNCHRONOUS_FORMS:
            from mlflow.utils.async_logging.run_operations import RunOperations

            # MLflow would never flush the temporary store's queue.
            self._route(_SYNCHRONOUS_FORMS[method], *args, **kwargs)
            return RunOperations([])

        if is_rank_zero():  # the rank that recorded the run has been lost
            args = tuple(map(self._continued, args))
            kwargs = {name: self._continued(value) for name, value in kwargs.items()}
        is_temporary = self._temporary.is_named_in(*args, *kwargs.values())
        if is_rank_zero() and not is_temporary:
            return getattr(self._store, method)(*args, **kwargs)

        if method in ("create_run", "create_logged_model"):
            return self._create(method, *args, **kwargs)
        if is_temporary:
            return self._temporary.call(method, *args, **kwargs)
        if method in _RUN_WRITES:
            # All ranks have resumed this run, and rank 0 writes to it.
            return None

        result = getattr(self._store, method)(*args, **kwargs)
        if method == "search_logged_models" and self._temporary.ids and not result.token:
            # MLflow resolves "runs:/ID/model" by a search for experiments and a filter.
            result.extend(self._temporary.call(method, *args[:2]))
        return result

    def _continued(self, argument: object) -> object:
        """Replaces the id of a temporary run by the id of its copy in the user's store.

        The copy is made on first use. Any other argument is returned unchanged.
        """
        temporary = self._temporary
        if not isinstance(argument, str) or argument not in temporary.run_ids:
            return argument
        if argument not in temporary.copies:
            temporary.copies[argument] = _copy_run(argument, temporary, self._store)
        return temporary.copies[argument]

    def _create(self, method: str, /, *args: object, **kwargs: object) -> object:
        # A store draws names from Python's generator, which must stay the same on all ranks. With
        # a tracking server, rank 0 draws nothing.
        state = random.getstate()
        created = self._temporary.create(method, *args, **kwargs)
        if hasattr(self._store, "get_host_creds"):
            random.setstate(state)
        return created


def _copy_run(run_id: str, temporary: _TemporaryStore, store: AbstractStore) -> str:
    """Copies a temporary run's tags, parameters and metrics to `store`; returns the copy's id."""
    entities = importlib.import_module("mlflow.entities")
    run = cast("Run", temporary.call("get_run", run_id))
    state = random.getstate()  # as in `_create`
    copy = store.create_run(
        experiment_id=run.info.experiment_id,
        user_id=run.info.user_id,
        start_time=run.info.start_time,
        tags=[entities.RunTag(*tag) for tag in run.data.tags.items()],
        run_name=run.info.run_name,
    )
    random.setstate(state)
    copy_id: str = copy.info.run_id
    for name, value in run.data.params.items():
        store.log_param(copy_id, entities.Param(name, value))
    for name in run.data.metrics:
        history = cast("list[Metric]", temporary.call("get_metric_history", run_id, name))
        metrics = [entities.Metric(one.key, one.value, one.timestamp, one.step) for one in history]
        for start in range(0, len(metrics), _METRICS_PER_BATCH):
            store.log_batch(copy_id, metrics[start : start + _METRICS_PER_BATCH], [], [])
    notice(_log, "The rank that recorded the MLflow run was lost, so run %s continues it.", copy_id)
    return copy_id


def _patch_model_registry(patch: Patch, temporary: _TemporaryStore) -> None:
    """Makes ranks other than rank 0 skip changes to the model registry.

    MLflow reads the result of creating a model or a version, so these calls return a stand-in.
    """
    entities = importlib.import_module("mlflow.entities.model_registry")
    client = importlib.import_module("mlflow.tracking._model_registry.client").ModelRegistryClient

    def skip_creation(method: str, stand_in: Callable[[str], object]) -> None:
        create = getattr(client, method)

        @functools.wraps(create)
        def create_on_rank_zero(self: object, name: str, *args: object, **kwargs: object) -> object:
            if is_rank_zero() and not temporary.is_named_in(*args, *kwargs.values()):
                return create(self, name, *args, **kwargs)
            return stand_in(name)

        patch.set(client, method, create_on_rank_zero)

    skip_creation("create_registered_model", entities.RegisteredModel)
    # Versions count from 1, so this one cannot be mistaken for a real one.
    skip_creation("create_model_version", lambda name: entities.ModelVersion(name, "0", 0))

    # The public client looks a model up before it changes it, and rank 0 may have yet to create it.
    public_client = importlib.import_module("mlflow").MlflowClient
    for name in dir(public_client):
        is_of_registry = "registered_model" in name or "model_version" in name
        if is_of_registry and name.startswith(_REGISTRY_WRITES):
            patch.set(public_client, name, rank_zero_only(getattr(public_client, name)))


@contextlib.contextmanager
def autolog_suspended() -> Iterator[None]:
    """Removes MLflow's wrapper of `fit` within this context, and puts it back afterwards.

    tfdist installs its own wrapper meanwhile, so MLflow's wrapper ends up outermost. The order
    matters: each call of `autolog` restores the `fit` that MLflow first found, which would remove a
    wrapper that was installed after MLflow's.
    """
    utils = sys.modules.get("mlflow.utils.autologging_utils")
    configs = getattr(utils, "AUTOLOGGING_INTEGRATIONS", {})
    suspended = []
    for flavor in ("keras", "tensorflow"):
        config = configs.get(flavor)
        if config and not config.get("disable"):
            autolog = importlib.import_module(f"mlflow.{flavor}").autolog
            autolog(disable=True)
            suspended.append((flavor, autolog, config))
    try:
        yield
    finally:
        for flavor, autolog, config in suspended:
            parameters = inspect.signature(autolog).parameters
            autolog(**{name: value for name, value in config.items() if name in parameters})
            configs[flavor] = config
