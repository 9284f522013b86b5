#!/bin/bash
echo $(($(cat question))) >answer
