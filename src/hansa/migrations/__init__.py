"""Converts what any release has stored into today's form. No other package knows that there were earlier releases.

A conversion runs where a file or a home is opened, and the import contract "migrations" names those callers. It takes and returns
plain data or bytes wherever it can, so that it need not follow a refactoring.

=================  ===================================================================================================
what is opened     modules
=================  ===================================================================================================
plans, settings    :mod:`.settings_files`, :mod:`.stored_plan`, :mod:`.removed_protocols`
a run's states     :mod:`.removed_states`
a run folder       :mod:`.run_folder`, :mod:`.manifest`, :mod:`.statements`, :mod:`.round_notes`, :mod:`.answers`
a checkpoint       :mod:`.interrupted_runs` and :mod:`.checkpoint` before 0.8.0, and :mod:`.protocol_messages` for 0.8.0
a model file       :mod:`.model_file`, :mod:`.recipes`, :mod:`.percentages`, :mod:`.claims`, :mod:`.lora`
a home             :mod:`.home`
a signed file      :mod:`.audit_log`, :mod:`.valuations` and :mod:`.encrypted_files`; a signature allows only reading
=================  ===================================================================================================
"""
