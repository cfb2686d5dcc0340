"""The steps that stop, start and check the workloads of a running cluster while their data is replaced."""
