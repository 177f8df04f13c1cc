"""The type of the import contract ``parts``, which takes its modules from the one table of the optional parts."""

from importlinter.contracts.protected import ProtectedContract

from hansa._parts import PARTS


class PartsContract(ProtectedContract):
    """Only a module of a part may import a module of a part."""

    def __init__(self, name, session_options, contract_options):
        modules = [module for part in PARTS for module in part.modules]
        options = {**contract_options, "protected_modules": modules, "allowed_importers": modules}
        super().__init__(name, session_options, options)
